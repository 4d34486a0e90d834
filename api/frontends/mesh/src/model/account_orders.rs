//! An account's list of its orders. Each order is an entity of its own, which holds its status.

use heliograph_cluster_api::entities::impl_row;
use serde::{Deserialize, Serialize};

/// Key of the account's [`AccountOrdersRow`].
pub(crate) const ORDERS_KEY: &str = "orders";
/// Maximum number of orders in the list, which is enough for 20 years of monthly payments.
const MAX_ORDERS: usize = 240;

/// The orders of an account, in the order in which they were added. Only format 3 has this row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccountOrdersRow {
    pub(crate) orders: Vec<ListedOrder>,
}
impl_row!(AccountOrdersRow, Client);

/// An order in the list of its account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListedOrder {
    pub(crate) id: String,
    /// Whether the customer has canceled the order. The order's entity does not know that, and so
    /// still follows its invoice.
    pub(crate) is_canceled: bool,
}

impl AccountOrdersRow {
    /// Returns `true` if the customer has canceled the order `id`.
    pub(crate) fn is_canceled(&self, id: &str) -> bool {
        self.orders.iter().any(|order| order.id == id && order.is_canceled)
    }

    /// Returns the entry of the order `id`, and adds it if it is missing. A full list drops its
    /// first canceled order, or else its first order.
    pub(crate) fn entry(&mut self, id: &str) -> &mut ListedOrder {
        let index = self.orders.iter().position(|order| order.id == id).unwrap_or_else(|| {
            if self.orders.len() >= MAX_ORDERS {
                self.orders.remove(self.orders.iter().position(|it| it.is_canceled).unwrap_or(0));
            }
            self.orders.push(ListedOrder { id: id.to_owned(), is_canceled: false });
            self.orders.len() - 1
        });
        &mut self.orders[index]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_list_drops_canceled_orders_before_receipts() {
        let mut row = AccountOrdersRow::default();
        for number in 0..=MAX_ORDERS + 1 {
            row.entry(&number.to_string()).is_canceled = number == 2;
        }
        assert_eq!(row.orders.len(), MAX_ORDERS);
        assert_eq!([&row.orders[0].id, &row.orders[1].id], ["1", "3"]);
    }
}

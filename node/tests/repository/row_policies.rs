//! Checks that clients cannot create any type of entity row without an owner and a bound.
//!
//! The compiler requires a `RowPolicy` for each type, and transactions enforce all policies except
//! `Cluster`. This test fails for any type that avoids the enforcement and is not listed here.

use syn::{Expr, ImplItem, ItemImpl, ItemMod, Type, visit::Visit};

use crate::sources::production_sources;

/// The policies under which a client either pays for a row or cannot create it.
const ENFORCED: [&str; 4] = ["Message", "Client", "ClientWithTimer", "Operator"];
/// The row types that need no owner. Before you add one, check that its declared bound holds for a
/// client with any number of requests and identities.
const UNOWNED: [&str; 16] = [
    "api/frontends/admin EntryRow",
    "api/frontends/admin RingCounter",
    "api/frontends/mesh FailedLoginRow",
    "api/frontends/mesh HeartbeatRow",
    "api/frontends/mesh InvoiceScanRow",
    "api/frontends/mesh Lease",
    "api/frontends/mesh RefundCount",
    "api/frontends/mesh WebhookChangeRow",
    "api/frontends/mesh WebhookCountersRow",
    "api/http/acme AccountRow",
    "api/http/acme CertificateRow",
    "api/http/acme ChallengeResponse",
    "api/http/acme RenewalLease",
    "api/http/push KeyRow",
    "cluster/api FeedEntry",
    "cluster/api IndexEntry",
];

/// Collects the names of the row types whose policy is not in [`ENFORCED`].
struct Unenforced(Vec<String>);

impl Visit<'_> for Unenforced {
    fn visit_item_mod(&mut self, module: &ItemMod) {
        if module.ident != "tests" {
            syn::visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_impl(&mut self, block: &ItemImpl) {
        let name = |path: &syn::Path| path.segments.last().unwrap().ident.to_string();
        let is_enforced = |item: &ImplItem| {
            matches!(item, ImplItem::Const(constant) if constant.ident == "POLICY"
                && matches!(&constant.expr, Expr::Path(it) if ENFORCED.contains(&&*name(&it.path))))
        };
        let is_row = block.trait_.as_ref().is_some_and(|(_, path, _)| name(path) == "Row");
        if is_row && !block.items.iter().any(is_enforced) {
            let Type::Path(row) = &*block.self_ty else { panic!("a row type should have a name") };
            self.0.push(name(&row.path));
        }
        syn::visit::visit_item_impl(self, block);
    }
}

fn unenforced_types(source: &str) -> Vec<String> {
    let mut found = Unenforced(Vec::new());
    found.visit_file(&syn::parse_file(source).unwrap());
    found.0
}

#[test]
#[ignore = "slow"]
fn every_row_type_has_owner_or_reviewed_bound() {
    let mut found = Vec::new();
    for (path, source) in production_sources().iter().filter(|(_, text)| text.contains("Row")) {
        let folder = path.split("/src/").next().unwrap();
        found.extend(unenforced_types(source).iter().map(|name| format!("{folder} {name}")));
    }
    found.sort();
    assert_eq!(found, UNOWNED, "use RowPolicy::Client for each row that a client can cause");
}

#[test]
fn unowned_and_indirect_policies_are_found() {
    let source = r#"
        impl Row for Charged { const POLICY: RowPolicy = RowPolicy::Client; }
        impl Row for Free { const POLICY: RowPolicy = RowPolicy::Cluster { bound: "" }; }
        mod nested { impl entities::Row for Indirect { const POLICY: RowPolicy = Free::POLICY; } }
    "#;
    assert_eq!(unenforced_types(source), ["Free", "Indirect"]);
}

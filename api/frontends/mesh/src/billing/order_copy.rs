//! The encrypted copy of an order that its invoice holds, so that a restore cannot lose the order.
//!
//! The encryption hides the account from the billing server. It also makes the cluster ignore the
//! invoices of another relay that uses the same store.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::entities::{EntityError, decode, encode};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::{btcpay::Invoice, rows::OrderRow};
use crate::cluster::ClusterClient;

/// Returns the encrypted copy of an order that has no invoice yet.
pub(super) fn encrypt(
    cluster: &ClusterClient,
    id: &str,
    order: &OrderRow,
) -> Result<String, EntityError> {
    let (nonce, mut bytes) = (cluster.random::<NONCE_LEN>(), encode(order).to_vec());
    key(cluster, id)?
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
        .expect("an order is far smaller than the limit of AES-GCM");
    Ok(STANDARD.encode([&nonce[..], &bytes].concat()))
}

/// Returns the order that an invoice was created for, or `None` if the invoice has no valid copy of
/// the order `id`.
pub(super) fn decrypt(
    cluster: &ClusterClient,
    id: &str,
    invoice: &Invoice,
) -> Result<Option<OrderRow>, EntityError> {
    let key = key(cluster, id)?;
    let open = || {
        let mut bytes = STANDARD.decode(invoice.order_copy()?).ok()?;
        let (nonce, ciphertext) = bytes.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        decode::<OrderRow>(key.open_in_place(nonce, Aad::empty(), ciphertext).ok()?).ok()
    };
    let invoice = Some((invoice.id.clone(), invoice.checkout_link.clone()));
    Ok(open().map(|order| OrderRow { invoice, ..order }))
}

/// Returns the key of one order. The key is the same in every cluster that is restored from this
/// one. It grants nothing by itself, because a forged copy also needs an invoice in the store.
fn key(cluster: &ClusterClient, id: &str) -> Result<LessSafeKey, EntityError> {
    let key = cluster.entities.derive_idempotency_key("mesh order copy", id)?;
    Ok(LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &key.0).expect("the key has 16 bytes")))
}

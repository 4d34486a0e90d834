//! The contract of [`heliograph_cluster_api::Auth`].

use heliograph_cluster_api::{
    AcceptPolicy, ApiKey, CloseReason, ContactChange, Env, RecoveryCode, RecoveryProof,
    Registration, RegistrationProof as Proof,
    RelayError::{self, DeviceTaken, InvalidRecoveryCode, Unauthenticated},
    ResumeTicket, RevokeScope,
};
use heliograph_testkit::eventually;

use super::services::{OWNER, STRANGER, Services, id, message};
use crate::support::cluster::{Cluster, TEST_TIMEOUT, deadline};

contract!(
    registered_device_authenticates_and_owns_its_id,
    first_use_of_key_ends_unsigned_registration,
    revoked_key_does_not_prove_registration,
    first_signature_revokes_earlier_keys_and_contacts,
    rotated_key_is_revoked_when_replacement_is_used,
    revocation_closes_only_connections_of_revoked_keys,
    reserved_id_belongs_to_its_public_key,
    reassignment_revokes_keys_and_is_safe_to_retry,
    recovery_code_transfers_device_once,
    setting_recovery_code_needs_proof_and_is_limited,
    resume_ticket_is_redeemed_once,
    delegation_needs_key_of_device_and_counts_as_first_use,
    every_revocation_ends_earlier_delegations,
);

async fn registered_device_authenticates_and_owns_its_id(services: &Services) {
    let bob = services.sign_up("bob").await;
    assert_eq!((&bob.device, bob.auto_approves_contacts), (&id("bob"), false));
    let accepted = services.relay.send(message("bob", "bob", "m"), deadline());
    assert!(bob.is_new_device(accepted.await.unwrap().accepted_ms));
    for text in ["", "hg1_short", &format!("hg1_{}", "A".repeat(56))] {
        assert_eq!(services.authenticate(&ApiKey::from_text(text)).await, Err(Unauthenticated));
    }
    assert_eq!(services.register("bob", STRANGER, Proof::Signature).await, Err(DeviceTaken));
    assert_eq!(services.register("bob", OWNER, Proof::None).await, Err(DeviceTaken));
    for proof in [Proof::ApiKey(bob.key_id), Proof::Signature, Proof::Both] {
        let key = services.register("bob", OWNER, proof).await.unwrap();
        assert!(key.expose().starts_with("hg1_") && key.expose().len() == 60);
        assert_ne!(services.authenticate(&key).await.unwrap().key_id, bob.key_id);
        assert!(services.is_valid(&bob).await, "{proof:?}");
    }
}

async fn first_use_of_key_ends_unsigned_registration(services: &Services) {
    let first = services.register("bob", OWNER, Proof::None).await.unwrap();
    let second = services.register("bob", OWNER, Proof::None).await.unwrap();
    assert_eq!(services.register("bob", STRANGER, Proof::None).await, Err(DeviceTaken));
    services.authenticate(&second).await.unwrap();
    assert_eq!(services.authenticate(&first).await, Err(Unauthenticated));
    assert_eq!(services.register("bob", OWNER, Proof::None).await, Err(DeviceTaken));
}

async fn revoked_key_does_not_prove_registration(services: &Services) {
    let thief = services.sign_up("bob").await;
    services.relay.revoke_keys(&thief, RevokeScope::AllKeys, deadline()).await.unwrap();
    services.sign_up("bob").await;
    assert_eq!(
        services.register("bob", OWNER, Proof::ApiKey(thief.key_id)).await,
        Err(DeviceTaken)
    );
}

async fn first_signature_revokes_earlier_keys_and_contacts(services: &Services) {
    for (name, proof, policy) in [
        ("bob", Proof::Signature, AcceptPolicy::Everyone),
        // The API key proves that the signer is the user who chose the policy.
        ("carol", Proof::Both, AcceptPolicy::Listed),
    ] {
        let key = services.register(name, OWNER, Proof::None).await.unwrap();
        let mut connection = services.connect(&services.authenticate(&key).await.unwrap());
        services.update_contacts(name, ContactChange::SetPolicy(AcceptPolicy::Listed)).await;
        services.register(name, OWNER, proof).await.unwrap();
        assert_eq!(connection.wait_for_close().await, CloseReason::KeyRevoked);
        assert_eq!(services.authenticate(&key).await, Err(Unauthenticated));
        let contact = services.relay.contact(&id(name), &id("alice"), deadline()).await;
        assert_eq!(contact, Ok((policy, None)));
    }
}

async fn rotated_key_is_revoked_when_replacement_is_used(services: &Services) {
    let old = services.sign_up("bob").await;
    let key = services.relay.rotate_key(&old, deadline()).await.unwrap();
    assert!(services.is_valid(&old).await);
    assert_eq!(services.authenticate(&key).await.unwrap().device, old.device);
    assert!(!services.is_valid(&old).await);
    assert_eq!(services.relay.rotate_key(&old, deadline()).await, Err(Unauthenticated));
}

async fn revocation_closes_only_connections_of_revoked_keys(services: &Services) {
    let (first, second) = (services.sign_up("bob").await, services.sign_up("bob").await);
    let (mut closed, mut open) = (services.connect(&first), services.connect(&second));
    services.relay.revoke_keys(&first, RevokeScope::ThisKey, deadline()).await.unwrap();
    assert!(!services.is_valid(&first).await && services.is_valid(&second).await);
    assert_eq!(closed.wait_for_close().await, CloseReason::KeyRevoked);
    assert!(open.read().is_empty());

    let third = services.sign_up("bob").await;
    services.relay.revoke_keys(&third, RevokeScope::AllKeys, deadline()).await.unwrap();
    assert!(!services.is_valid(&second).await && !services.is_valid(&third).await);
    assert_eq!(open.wait_for_close().await, CloseReason::KeyRevoked);
}

async fn delegation_needs_key_of_device_and_counts_as_first_use(services: &Services) {
    let own = services.register("bob", OWNER, Proof::None).await.unwrap();
    let of_gateway = services.register("bob", OWNER, Proof::None).await.unwrap();
    let attach = async |device, key, issued_ms| {
        services.relay.authenticate_delegation(&id(device), key, issued_ms, deadline()).await
    };
    for (device, key, issued_ms) in
        [("bob", STRANGER, u64::MAX), ("nobody", OWNER, u64::MAX), ("bob", OWNER, 0)]
    {
        assert_eq!(attach(device, key, issued_ms).await, Err(Unauthenticated));
    }
    assert_eq!(attach("bob", OWNER, u64::MAX).await.unwrap().device, id("bob"));
    assert_eq!(services.authenticate(&of_gateway).await, Err(Unauthenticated));
    assert_eq!(services.register("bob", OWNER, Proof::None).await, Err(DeviceTaken));
    services.authenticate(&own).await.unwrap();
}

async fn every_revocation_ends_earlier_delegations(services: &Services) {
    let relay = &services.relay;
    for name in ["revoke", "rotate", "this-key", "all-keys", "reassign", "ban"] {
        let bob = services.sign_up(name).await;
        // The device's clock is a minute ahead.
        let (device, issued_ms) = (&bob.device, bob.registered_ms + 60_000);
        let attach =
            |issued_ms| relay.authenticate_delegation(device, OWNER, issued_ms, deadline());
        let gateway = attach(issued_ms).await.unwrap();
        let mut connection = services.connect(&gateway);
        connection.session.clone().send(message(name, "alice", "m"), deadline()).await.unwrap();
        let result = match name {
            "revoke" => relay.revoke_delegations(device, 0, deadline()).await,
            "rotate" => relay.rotate_key(&bob, deadline()).await.map(drop),
            "this-key" => relay.revoke_keys(&bob, RevokeScope::ThisKey, deadline()).await,
            "all-keys" => relay.revoke_keys(&bob, RevokeScope::AllKeys, deadline()).await,
            "reassign" => {
                relay.reassign_device(device, OWNER, bob.registered_ms + 1, deadline()).await
            }
            _ => relay.ban_all(std::slice::from_ref(device), deadline()).await.map(drop),
        };
        result.unwrap();
        assert_eq!(attach(issued_ms).await, Err(Unauthenticated), "{name}");
        assert_eq!(connection.wait_for_close().await, CloseReason::KeyRevoked, "{name}");
        // A gateway that authenticated just before the revocation cannot subscribe afterward.
        assert_eq!(services.connect(&gateway).wait_for_close().await, CloseReason::KeyRevoked);
        assert_eq!(attach(u64::MAX).await.is_ok(), name != "ban", "{name}");
    }
}

async fn reserved_id_belongs_to_its_public_key(services: &Services) {
    let reserve = async |key| services.relay.reserve_device(&id("bob"), key, deadline()).await;
    assert_eq!(reserve(OWNER).await, Ok(true));
    assert_eq!(reserve(OWNER).await, Ok(false));
    assert_eq!(reserve(STRANGER).await, Err(DeviceTaken));
    assert_eq!(services.register("bob", STRANGER, Proof::Signature).await, Err(DeviceTaken));
    services.register("bob", OWNER, Proof::None).await.unwrap();
}

async fn reassignment_revokes_keys_and_is_safe_to_retry(services: &Services) {
    let old = services.sign_up("bob").await;
    let mut connection = services.connect(&old);
    services.update_contacts("bob", ContactChange::SetPolicy(AcceptPolicy::Listed)).await;
    let reassign =
        || services.relay.reassign_device(&old.device, STRANGER, old.registered_ms, deadline());
    reassign().await.unwrap();
    assert_eq!(connection.wait_for_close().await, CloseReason::KeyRevoked);
    assert!(!services.is_valid(&old).await);
    assert!(services.info("bob").await.unwrap().network.is_some());
    assert_eq!(services.register("bob", OWNER, Proof::Signature).await, Err(DeviceTaken));
    assert_eq!(services.send("alice", "bob", "m").await, Ok(1));

    let key = services.register("bob", STRANGER, Proof::None).await.unwrap();
    reassign().await.unwrap();
    services.authenticate(&key).await.unwrap();
}

async fn set_code(services: &Services, proof: RecoveryProof) -> Result<RecoveryCode, RelayError> {
    let code = RecoveryCode::generate(&Env::system());
    services.relay.set_recovery_code(&id("bob"), &code, &proof, deadline()).await.map(|()| code)
}

async fn recovery_code_transfers_device_once(services: &Services) {
    let old = services.sign_up("bob").await;
    let mut connection = services.connect(&old);
    services.send("alice", "bob", "m").await.unwrap();
    services.update_contacts("bob", ContactChange::SetPushEnabled(true)).await;
    let code = set_code(services, RecoveryProof::PublicKey(OWNER)).await.unwrap();
    let recover = async |public_key, proof, code: &RecoveryCode| {
        let request =
            Registration { device: id("bob"), public_key, proof, network: Default::default() };
        services.relay.recover_device(request, code, deadline()).await
    };
    let wrong = RecoveryCode::generate(&Env::system());
    assert_eq!(recover(STRANGER, Proof::Signature, &wrong).await, Err(InvalidRecoveryCode));
    assert_eq!(recover(OWNER, Proof::None, &wrong).await, Err(InvalidRecoveryCode));

    let key = recover(STRANGER, Proof::Signature, &code).await.unwrap();
    assert_eq!(connection.wait_for_close().await, CloseReason::KeyRevoked);
    services.authenticate(&key).await.unwrap();
    assert!(!services.is_valid(&old).await);
    assert_eq!(services.pending("bob").await, ["m"]);
    assert!(!services.info("bob").await.unwrap().is_push_enabled);
    // A retry succeeds, but the code is used up for any other public key.
    recover(STRANGER, Proof::Signature, &code).await.unwrap();
    assert_eq!(recover([3; 32], Proof::Signature, &code).await, Err(InvalidRecoveryCode));
}

async fn setting_recovery_code_needs_proof_and_is_limited(services: &Services) {
    let error = async |proof| set_code(services, proof).await.err();
    assert_eq!(error(RecoveryProof::PublicKey(OWNER)).await, Some(InvalidRecoveryCode));
    services.sign_up("bob").await;
    assert_eq!(error(RecoveryProof::PublicKey(STRANGER)).await, Some(DeviceTaken));
    let wrong = RecoveryCode::generate(&Env::system());
    assert_eq!(error(RecoveryProof::Code(wrong)).await, Some(InvalidRecoveryCode));

    let code = set_code(services, RecoveryProof::PublicKey(OWNER)).await.unwrap();
    assert_eq!(error(RecoveryProof::Code(code)).await, None);
    for _ in 0..4 {
        assert_eq!(error(RecoveryProof::PublicKey(OWNER)).await, None);
    }
    let too_many = error(RecoveryProof::PublicKey(OWNER)).await;
    assert_eq!(too_many, Some(RelayError::TooManyRecoveryCodes));
    services.set_banned("bob", true).await;
    assert_eq!(error(RecoveryProof::PublicKey(OWNER)).await, Some(RelayError::Banned));
}

async fn resume_ticket_is_redeemed_once(services: &Services) {
    let bob = services.sign_up("bob").await;
    let hint = eventually("a node can take over the client", TEST_TIMEOUT, async || {
        services.relay.resume_hint(&bob).ok_or("no hint")
    })
    .await;
    assert!(services.relay.websocket_urls().contains(&hint.url) && !hint.expires_in.is_zero());
    let index = (0..services.nodes.len()).find(|index| Cluster::client_url(*index) == hint.url);
    let target = &services.nodes[index.unwrap()];
    assert_eq!(target.redeem_ticket(&ResumeTicket::from_text("forged")), Err(Unauthenticated));

    // The ticket does not prove that the API key is still valid.
    services.relay.revoke_keys(&bob, RevokeScope::ThisKey, deadline()).await.unwrap();
    let resumed = target.redeem_ticket(&hint.ticket).unwrap();
    assert_eq!((&resumed.device, resumed.key_id), (&bob.device, bob.key_id));
    assert!(!services.is_valid(&resumed).await);
    assert_eq!(target.redeem_ticket(&hint.ticket), Err(Unauthenticated));
}

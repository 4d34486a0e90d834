//! Checks that replacing a cluster secret takes effect on all nodes, and keeps all messages.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    CloseReason, Env, PushSink, RecoveryCode, RecoveryProof, Registration, RegistrationProof,
    RelayError, SecretName, WrongSecretVersion,
    admin::{AdminCommand, AdminError, AdminOutcome},
};
use heliograph_testkit::eventually;

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Connection, Device, PushQueue, WINDOW, ids},
    },
};

async fn replace(
    cluster: &Cluster,
    names: &[SecretName],
    version: u32,
) -> Result<AdminOutcome, AdminError> {
    let command = AdminCommand::ReplaceSecrets { names: names.to_vec(), version };
    cluster.node(0).admin().execute(command, deadline()).await
}

#[test]
fn sim_replaced_api_keys_end_on_every_node_and_messages_remain() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let seq = alice.send(&cluster, 0, &bob, "before").await.unwrap();
        let mut connections = Vec::new();
        for node in 0..NODES {
            connections.push(bob.connect(&cluster, node, WINDOW).await);
        }
        let (relay, thief) = (cluster.relay(1), bob.authenticate(&cluster, 1).await.unwrap());

        assert_eq!(replace(&cluster, &SecretName::ALL, 2).await, Ok(AdminOutcome::Done));
        for (node, connection) in connections.iter_mut().enumerate() {
            assert_eq!(bob.authenticate(&cluster, node).await, Err(RelayError::Unauthenticated));
            assert_eq!(connection.wait_for_close().await, CloseReason::KeyRevoked);
        }
        // A request that was authenticated before the replacement gets no further access.
        let rejected = Some(RelayError::Unauthenticated);
        assert_eq!(relay.verify_principal(&thief, deadline()).await.err(), rejected);
        assert_eq!(relay.rotate_key(&thief, deadline()).await.err(), rejected);
        assert!(relay.resume_hint(&thief).is_none());
        let queue = Arc::new(PushQueue::new(usize::MAX));
        let session = relay.connect(&thief, &[], WINDOW, Arc::clone(&queue) as Arc<dyn PushSink>);
        let mut late = Connection { queue, session, received: Vec::new() };
        assert_eq!(late.wait_for_close().await, CloseReason::KeyRevoked);
        assert!(late.ids().is_empty());

        let bob = Device::register(&cluster, 2, "bob").await;
        assert_eq!(
            alice.send(&cluster, 0, &bob, "before").await,
            Ok(seq),
            "a retry is a duplicate"
        );
        assert_eq!(replace(&cluster, &SecretName::ALL, 2).await, Ok(AdminOutcome::Done));
        let wrong_version = AdminError::SecretVersion(WrongSecretVersion(3));
        assert_eq!(replace(&cluster, &SecretName::ALL, 4).await, Err(wrong_version));
        bob.connect(&cluster, 1, WINDOW).await.wait_for_messages(1).await;
        assert_eq!(ids(&bob.receive(&cluster, 0, Duration::ZERO).await), ["before"]);
        assert_eq!(bob.acknowledge(&cluster, 0, &["before"]).await, 1);
    });
}

#[test]
fn sim_replacing_other_secrets_ends_tickets_and_codes_but_keeps_api_keys() {
    simulate(2, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let (relay, principal) = (cluster.relay(0), bob.authenticate(&cluster, 0).await.unwrap());
        let (code, proof) =
            (RecoveryCode::generate(&Env::system()), RecoveryProof::PublicKey([9; 32]));
        relay.set_recovery_code(&bob.id, &code, &proof, deadline()).await.unwrap();
        let mut connection = bob.connect(&cluster, 1, WINDOW).await;
        let issue = async || relay.resume_hint(&principal).ok_or("no peer is ready");
        let redeems =
            |ticket| (0..NODES).any(|it| cluster.relay(it).redeem_ticket(&ticket).is_ok());
        let old_hint = eventually("the node issues a ticket", TEST_TIMEOUT, &issue).await;

        replace(&cluster, &[SecretName::Challenges, SecretName::RecoveryCodes], 2).await.unwrap();
        assert!(!redeems(old_hint.ticket));
        assert!(redeems(issue().await.unwrap().ticket));
        let takeover = Registration {
            device: bob.id.clone(),
            public_key: [8; 32],
            proof: RegistrationProof::Signature,
            network: bob.network,
        };
        let recovered = relay.recover_device(takeover, &code, deadline()).await;
        assert_eq!(recovered, Err(RelayError::InvalidRecoveryCode));
        assert_eq!(bob.authenticate(&cluster, 0).await, Ok(principal.clone()));
        bob.send(&cluster, 0, &bob, "after").await.unwrap();
        connection.wait_for_messages(1).await;
    });
}

#[test]
fn sim_node_that_missed_a_replacement_never_accepts_an_old_key() {
    simulate(3, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        bob.authenticate(&cluster, 2).await.unwrap();
        cluster.stop(2).await;
        let names = [SecretName::ApiKeys];
        assert_eq!(replace(&cluster, &names, 2).await, Ok(AdminOutcome::Started));

        // The node can reach the shard's leader for some time before its metadata catches up.
        cluster.log_read_delay = Duration::from_secs(1);
        cluster.start_node(2).await;
        eventually("the node rejects the key", TEST_TIMEOUT, async || {
            bob.authenticate(&cluster, 2).await.unwrap_err() == RelayError::Unauthenticated
        })
        .await;
        eventually("all nodes confirm the secret", TEST_TIMEOUT, async || {
            replace(&cluster, &names, 2).await == Ok(AdminOutcome::Done)
        })
        .await;
    });
}

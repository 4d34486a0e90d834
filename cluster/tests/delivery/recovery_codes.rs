//! Checks that recovering a device with a recovery code takes effect on all nodes at once.

use heliograph_cluster_api::{
    CloseReason, Env, RecoveryCode, RecoveryProof, Registration, RegistrationProof, RelayError,
};

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, deadline},
        device::{Device, WINDOW, ids},
    },
};

#[test]
fn sim_recovery_revokes_old_keys_on_every_node() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let old = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let mut connections = Vec::new();
        for node in 0..NODES {
            connections.push(old.connect(&cluster, node, WINDOW).await);
        }
        let code = RecoveryCode::generate(&Env::system());
        let proof = RecoveryProof::PublicKey([9; 32]);
        let relay = cluster.relay(1);
        relay.set_recovery_code(&old.id, &code, &proof, deadline()).await.unwrap();
        let recover = async |node: usize, public_key| {
            let request = Registration {
                device: old.id.clone(),
                public_key,
                proof: RegistrationProof::Signature,
                network: Default::default(),
            };
            cluster.relay(node).recover_device(request, &code, deadline()).await
        };
        let key = recover(2, [8; 32]).await.unwrap();
        for (node, connection) in connections.iter_mut().enumerate() {
            assert_eq!(old.authenticate(&cluster, node).await, Err(RelayError::Unauthenticated));
            assert_eq!(connection.wait_for_close().await, CloseReason::KeyRevoked);
        }
        let new = Device { id: old.id.clone(), key, network: old.network };
        let mut connection = new.connect(&cluster, 1, WINDOW).await;
        bob.send(&cluster, 0, &new, "hello").await.unwrap();
        connection.wait_for_messages(1).await;
        assert_eq!(recover(0, [7; 32]).await, Err(RelayError::InvalidRecoveryCode));
        let pending = new.receive(&cluster, 0, std::time::Duration::ZERO).await;
        assert_eq!(ids(&pending), ["hello"]);
    });
}

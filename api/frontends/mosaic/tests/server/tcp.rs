//! Tests for Mosaic over TCP, where a client has a single stream.

use heliograph_cluster_api::Connectivity;
use heliograph_mosaic_wire::{Filter, FilterElement, Kind, MosaicMessage, RecordDraft, ResultCode};

use crate::{QUERY_ID, TestNode, draft, get, publish, subscribe, user_key, with_timeout};

#[tokio::test]
async fn tcp_client_publishes_reads_and_subscribes() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let (anonymous, authenticated) =
        (node.connect_tcp(None).await, node.connect_tcp(Some(&author)).await);
    let filter = Filter::new(&[FilterElement::Authors(vec![author.public_key()])]).unwrap();
    let mut stream =
        authenticated.request(&MosaicMessage::Subscribe(QUERY_ID, 0, filter)).await.unwrap();
    assert_eq!(
        with_timeout(stream.recv()).await.unwrap(),
        MosaicMessage::LocallyComplete(QUERY_ID)
    );
    let public = publish(&anonymous, &draft(&author, 5, &[7; 100_000]), &author).await;
    let private = RecordDraft { kind: Kind(0), ..draft(&author, 6, b"a draft") };
    let private = publish(&anonymous, &private, &author).await;
    for record in [&public, &private] {
        let expected = MosaicMessage::Record(QUERY_ID, record.bytes().clone());
        assert_eq!(with_timeout(stream.recv()).await.unwrap(), expected);
    }
    let references = [public.id(), private.id()];
    assert_eq!(get(&anonymous, &references).await, (vec![public.clone()], ResultCode::SUCCESS));
    assert_eq!(
        get(&authenticated, &references).await,
        (vec![public, private], ResultCode::SUCCESS)
    );
    // Subscribers receive a shutdown notice before the node stops, so that they can reconnect
    // elsewhere.
    let shutdown = tokio::spawn(node.server.stop());
    let closing = MosaicMessage::Closing(ResultCode::SHUTTING_DOWN);
    assert_eq!(with_timeout(stream.recv()).await.unwrap(), closing);
    shutdown.await.unwrap();
}

#[tokio::test]
async fn cut_off_node_closes_tcp_and_quic_connections() {
    let node = TestNode::start().await;
    let filter = [FilterElement::Authors(vec![user_key(1).public_key()])];
    let (tcp, quic) = (node.connect_tcp(None).await, node.connect(None).await);
    let streams = [subscribe(&tcp, &filter).await.0, subscribe(&quic, &filter).await.0];
    node.server.relay.set_connectivity(Connectivity::CutOff);
    for mut stream in streams {
        let closing = MosaicMessage::Closing(ResultCode::SHUTTING_DOWN);
        assert_eq!(with_timeout(stream.recv()).await.unwrap(), closing);
    }
}

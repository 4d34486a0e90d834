//! Tests for hiding and removing content as an operator.

use heliograph_mosaic_wire::{FilterElement, ResultCode};
use heliograph_testkit::{eventually, secs};

use crate::{TestNode, draft, get, http_request, publish, query, submit, user_key};

async fn admin_request(node: &TestNode, request: &str, body: &str) -> String {
    let response = http_request(node.admin_addr(), request, body).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    response
}

#[tokio::test]
async fn hidden_content_is_not_served_until_unhidden() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let first = publish(&connection, &draft(&author, 1, b"fine"), &author).await;
    let second = publish(&connection, &draft(&author, 2, b"not so"), &author).await;
    let visible_count = async || {
        let elements = [FilterElement::Authors(vec![author.public_key()])];
        query(&connection, 0, &elements).await.0.len()
    };
    // Nodes reload the list of hidden content asynchronously, so repeat the query until it returns
    // the expected number of records.
    let wait_for_count = async |count| {
        eventually(&format!("{count} records are visible"), secs(20), async || {
            visible_count().await == count
        })
        .await;
    };
    let path = |key: &dyn std::fmt::Display| format!("/admin/v1/mosaic/hidden/{key}");
    let reason = r#"{"reason": "a court's order"}"#;
    admin_request(&node, &format!("PUT {}", path(&second.id())), reason).await;
    wait_for_count(1).await;
    assert_eq!(get(&connection, &[second.id()]).await, (vec![], ResultCode::NOT_FOUND));
    let list = admin_request(&node, "GET /admin/v1/mosaic/hidden", "").await;
    assert!(list.contains(&second.id().to_string()) && list.contains("court"), "{list}");
    admin_request(&node, &format!("DELETE {}", path(&second.id())), "").await;
    wait_for_count(2).await;

    let remove_body = r#"{"reason": "spam", "remove": true}"#;
    admin_request(&node, &format!("PUT {}", path(&author.public_key())), remove_body).await;
    wait_for_count(0).await;
    assert_eq!(submit(&connection, &first).await, ResultCode::BANNED_KEY);
    admin_request(&node, &format!("DELETE {}", path(&author.public_key())), "").await;
    eventually("the ban is lifted", secs(20), async || {
        submit(&connection, &first).await == ResultCode::ACCEPTED
    })
    .await;
    assert_eq!(visible_count().await, 1, "the other removed record should stay deleted");
    for invalid in ["x", &first.address().to_string()] {
        let response =
            http_request(node.admin_addr(), &format!("PUT {}", path(&invalid)), reason).await;
        assert!(response.starts_with("HTTP/1.1 4"), "{response}");
    }
}

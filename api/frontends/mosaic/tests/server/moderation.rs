//! Tests for hiding and removing content as an operator.

use heliograph_mosaic_wire::{FilterElement, Kind, Record, RecordDraft, ResultCode, Tag};
use heliograph_testkit::{eventually, secs};
use serde_json::{Value, json};

use crate::{
    TestNode,
    blobs::{PICTURE, can_download_picture, upload_picture},
    draft, expect_record, get, publish, query,
    subkeys::schedule,
    submit, subscribe, user_key,
};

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
    let path = |key: &dyn std::fmt::Display| format!("hidden/{key}");
    let reason = r#"{"reason": "a court's order"}"#;
    node.admin_request(&format!("PUT {}", path(&second.id())), reason).await;
    wait_for_count(1).await;
    assert_eq!(get(&connection, &[second.id()]).await, (vec![], ResultCode::NOT_FOUND));
    let list = node.admin_request("GET hidden", "").await;
    assert!(list.contains(&second.id().to_string()) && list.contains("court"), "{list}");
    node.admin_request(&format!("DELETE {}", path(&second.id())), "").await;
    wait_for_count(2).await;

    let remove_body = r#"{"reason": "spam", "remove": true}"#;
    node.admin_request(&format!("PUT {}", path(&author.public_key())), remove_body).await;
    wait_for_count(0).await;
    assert_eq!(submit(&connection, &first).await, ResultCode::BANNED_KEY);
    node.admin_request(&format!("DELETE {}", path(&author.public_key())), "").await;
    eventually("the ban is lifted", secs(20), async || {
        submit(&connection, &first).await == ResultCode::ACCEPTED
    })
    .await;
    assert_eq!(visible_count().await, 1, "the other removed record should stay deleted");
    for invalid in ["x", "+00000010001001c"] {
        let response = node.try_admin_request(&format!("PUT {}", path(&invalid)), reason).await;
        assert!((400..500).contains(&response.status), "{response:?}");
    }
}

async fn hide(node: &TestNode, key: impl std::fmt::Display, remove: bool) -> Value {
    let body = format!(r#"{{"reason": "spam", "remove": {remove}}}"#);
    node.try_admin_request(&format!("PUT hidden/{key}"), &body).await.expect_status(200).json()
}

/// Asserts that no request returns `post`, which must have a tag.
async fn assert_not_served(node: &TestNode, post: &Record) {
    let connection = node.connect(Some(&user_key(1))).await;
    for reference in [post.id(), post.address()] {
        assert_eq!(get(&connection, &[reference]).await, (vec![], ResultCode::NOT_FOUND));
        node.get_page(&format!("/mosaic/{reference}")).await.expect_status(404);
    }
    for element in [
        FilterElement::Authors(vec![post.author()]),
        FilterElement::Signers(vec![post.signer()]),
        FilterElement::Kinds(vec![post.kind()]),
        FilterElement::Timestamps(vec![post.timestamp()]),
        FilterElement::IncludedTags(post.tags().next().unwrap().bytes().to_vec().into()),
    ] {
        let elements = [element];
        assert!(!query(&connection, 0, &elements).await.0.contains(post), "{elements:?}");
        assert!(!subscribe(&connection, &elements).await.1.contains(post), "{elements:?}");
    }
    let page = node.get_page(&format!("/mosaic/{}", post.author())).await;
    assert!(!page.text().contains(&post.id().to_string()), "{page:?}");
    assert_eq!(page.header("cache-control"), Some("no-store"));
    assert_ne!(submit(&connection, post).await, ResultCode::ACCEPTED);
}

fn picture_link() -> Vec<u8> {
    let url = format!("blob:{}", blake3::hash(PICTURE));
    [&[77, 0, 0x25, 0, 0, 0, 0, 0], url.as_bytes()].concat()
}

/// A takedown must not leave the post's media behind. <https://github.com/fiatjaf/pyramid/pull/35>
#[tokio::test]
async fn takedown_leaves_nothing_of_a_post_served() {
    let (node, author, tags) = (TestNode::start().await, user_key(1), &picture_link());
    let connection = node.connect(None).await;
    assert_eq!(upload_picture(&node, Some(1), PICTURE).await, ResultCode::ACCEPTED);
    let version = |time| RecordDraft {
        kind: Kind(0b1_1110),
        nonce: [9; 8],
        tags,
        ..draft(&author, time, &[b'x'; 20_000])
    };
    let post = publish(&connection, &version(2), &author).await;
    hide(&node, post.id(), false).await;
    assert_not_served(&node, &post).await;
    assert!(!can_download_picture(&node, Some(1)).await);

    node.admin_request(&format!("DELETE hidden/{}", post.id()), "").await;
    assert!(can_download_picture(&node, None).await);

    hide(&node, post.id(), true).await;
    assert_not_served(&node, &post).await;
    assert_not_served(&node, &version(1).sign(&author).unwrap()).await;
    assert_eq!(upload_picture(&node, Some(2), PICTURE).await, ResultCode::UNAUTHORIZED);
    node.admin_request(&format!("DELETE hidden/{}", blake3::hash(PICTURE)), "").await;
    assert!(!can_download_picture(&node, None).await, "the picture should be deleted");
}

#[tokio::test]
async fn takedown_keeps_blobs_of_other_users_and_of_other_hidden_posts() {
    let (node, tags) = (TestNode::start().await, &picture_link());
    let connection = node.connect(None).await;
    assert_eq!(upload_picture(&node, Some(1), PICTURE).await, ResultCode::ACCEPTED);
    let mut posts = Vec::new();
    for (author, is_served) in [(user_key(2), true), (user_key(1), false), (user_key(1), false)] {
        let post = RecordDraft { tags, ..draft(&author, 1, b"look") };
        let post = publish(&connection, &post, &author).await;
        hide(&node, post.id(), false).await;
        assert_eq!(can_download_picture(&node, None).await, is_served);
        posts.push(post);
    }
    node.admin_request(&format!("DELETE hidden/{}", posts[2].id()), "").await;
    assert!(!can_download_picture(&node, None).await);
}

#[tokio::test]
async fn spammer_cannot_get_the_blob_of_an_added_user_taken_down_by_uploading_a_copy() {
    let (node, spammer, tags) = (TestNode::start().await, user_key(2), &picture_link());
    node.admin_request(&format!("PUT users/{}", user_key(1).public_key()), "").await;
    assert_eq!(upload_picture(&node, Some(1), PICTURE).await, ResultCode::ACCEPTED);
    let copy = upload_picture(&node, Some(2), PICTURE).await;
    assert!([ResultCode::ACCEPTED, ResultCode::DUPLICATE].contains(&copy));
    let spam = RecordDraft { tags, ..draft(&spammer, 1, b"spam") };
    hide(&node, publish(&node.connect(None).await, &spam, &spammer).await.id(), false).await;
    assert!(can_download_picture(&node, None).await);
}

fn picture_hash() -> String {
    blake3::hash(PICTURE).to_string()
}

/// Starts a node on which `uploaders` have uploaded the picture, and user 1 has posted a link to it.
async fn node_with_post(uploaders: &[Option<u8>]) -> (TestNode, Record) {
    let (node, author, tags) = (TestNode::start().await, user_key(1), &picture_link());
    for uploader in uploaders {
        upload_picture(&node, *uploader, PICTURE).await;
    }
    let post = RecordDraft { tags, ..draft(&author, 1, b"look") };
    let post = publish(&node.connect(None).await, &post, &author).await;
    (node, post)
}

/// Asserts that the removal of a post's `target` keeps the picture and says how to remove it.
async fn assert_picture_is_listed(uploaders: &[Option<u8>], target: fn(&Record) -> String) {
    let (node, post) = node_with_post(uploaders).await;
    assert_eq!(hide(&node, target(&post), true).await["remaining"], json!([picture_hash()]));
    assert!(can_download_picture(&node, None).await, "{uploaders:?}");
    let log = node.try_admin_request("GET log", "").await.json();
    let mut entries = log["entries"].as_array().unwrap().iter();
    assert!(entries.any(|it| it["action"] == "kept" && it["key"] == picture_hash()), "{log}");

    assert_eq!(hide(&node, picture_hash(), true).await, json!({ "outcome": "done" }));
    node.admin_request(&format!("DELETE hidden/{}", picture_hash()), "").await;
    assert!(!can_download_picture(&node, None).await, "the picture should be deleted");
}

#[tokio::test]
#[ignore = "slow"]
async fn removal_keeps_and_lists_a_blob_that_another_key_has_uploaded() {
    let id = |post: &Record| post.id().to_string();
    tokio::join!(
        assert_picture_is_listed(&[Some(2)], id),
        assert_picture_is_listed(&[None], id),
        assert_picture_is_listed(&[Some(2), Some(1)], id),
        assert_picture_is_listed(&[Some(2)], |post| post.address().to_string()),
        assert_picture_is_listed(&[Some(2)], |post| post.author().to_string()),
    );
}

#[tokio::test]
async fn removal_of_a_user_lists_uploads_that_another_key_shares() {
    let (node, _) = node_with_post(&[Some(2), Some(3)]).await;
    let response = hide(&node, user_key(2).public_key(), true).await;
    assert_eq!(response["remaining"], json!([picture_hash()]));
}

#[tokio::test]
async fn pruning_lists_the_linked_blobs_that_it_leaves() {
    let by_author = format!("key={}", user_key(1).public_key());
    for (uploaders, filter, remains) in [
        (&[Some(1)][..], by_author.as_str(), false),
        (&[Some(1), Some(2)], by_author.as_str(), true),
        (&[Some(1)], &format!("kind={:016x}", draft(&user_key(1), 1, b"").kind.0), true),
    ] {
        let (node, _) = node_with_post(uploaders).await;
        let page = node.try_admin_request(&format!("POST prune?{filter}"), "").await.json();
        let expected = if remains { json!([picture_hash()]) } else { Value::Null };
        assert_eq!(page["remaining"], expected, "{filter}");
    }
}

#[tokio::test]
async fn takedown_reports_other_versions_and_covers_the_blobs_of_all_versions() {
    let (node, author, link) = (TestNode::start().await, user_key(1), picture_link());
    let connection = node.connect(None).await;
    upload_picture(&node, Some(1), PICTURE).await;
    let version =
        |time| RecordDraft { kind: Kind(0x1f), nonce: [9; 8], ..draft(&author, time, b"x") };
    let oldest = publish(&connection, &RecordDraft { tags: &link, ..version(1) }, &author).await;
    let second = publish(&connection, &version(2), &author).await;
    for time in 3..=102 {
        publish(&connection, &version(time), &author).await;
    }
    let response = hide(&node, second.id(), false).await;
    assert_eq!(response["remaining"], json!([oldest.address().to_string()]));
    let unknown = version(200).sign(&author).unwrap();
    assert_eq!(hide(&node, unknown.id(), false).await["is_missing"], true);

    assert_eq!(hide(&node, oldest.address(), false).await, json!({ "outcome": "done" }));
    assert!(!can_download_picture(&node, None).await);
}

#[tokio::test]
async fn removal_of_a_subkey_deletes_the_records_that_it_has_signed() {
    let (node, author, subkey) = (TestNode::start().await, user_key(1), user_key(2));
    let connection = node.connect(None).await;
    submit(&connection, &schedule(&author, 1, (0, 0), &subkey)).await;
    let post = publish(&connection, &draft(&author, 2, b"spam"), &subkey).await;
    hide(&node, subkey.public_key(), true).await;
    node.admin_request(&format!("DELETE hidden/{}", subkey.public_key()), "").await;
    assert_eq!(get(&connection, &[post.id()]).await.1, ResultCode::NOT_FOUND);
}

#[tokio::test]
async fn hidden_kind_address_or_signer_is_neither_served_nor_accepted() {
    let (node, author, subkey) = (TestNode::start().await, user_key(1), user_key(2));
    let (connection, tags) = (node.connect(None).await, &Tag::notify(&author.public_key()));
    assert_eq!(
        submit(&connection, &schedule(&author, 1, (0, 0), &subkey)).await,
        ResultCode::ACCEPTED
    );
    let version =
        |time| RecordDraft { kind: Kind(0x1f), nonce: [9; 8], tags, ..draft(&author, time, b"x") };
    let post = publish(&connection, &version(2), &subkey).await;
    let edit = version(3).sign(&subkey).unwrap();
    for (key, outcome) in [
        ("000000000000001F".to_owned(), ResultCode::UNAUTHORIZED),
        (post.address().to_string(), ResultCode::BANNED_KEY),
        (subkey.public_key().to_string(), ResultCode::BANNED_KEY),
    ] {
        hide(&node, &key, false).await;
        assert_not_served(&node, &post).await;
        assert_eq!(submit(&connection, &edit).await, outcome);
        publish(&connection, &draft(&author, 4, b"unaffected"), &author).await;
        node.admin_request(&format!("DELETE hidden/{key}"), "").await;
        assert_eq!(get(&connection, &[post.id()]).await.1, ResultCode::SUCCESS);
    }
}

/// Subscribers must never get a version that has been replaced.
/// <https://github.com/cameri/nostream/pull/39>
#[tokio::test]
async fn replaced_version_is_not_served_or_broadcast() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let (connection, tags) = (node.connect(None).await, &picture_link());
    let version =
        |time| RecordDraft { kind: Kind(0xe), nonce: [9; 8], tags, ..draft(&author, time, b"x") };
    let (mut live, _) = subscribe(&connection, &[FilterElement::Kinds(vec![Kind(0xe)])]).await;
    let first = publish(&connection, &version(2), &author).await;
    expect_record(&mut live, &first).await;
    let older = version(1).sign(&author).unwrap();
    assert_eq!(submit(&connection, &older).await, ResultCode::DUPLICATE);
    let second = publish(&connection, &version(3), &author).await;
    expect_record(&mut live, &second).await;
    assert_eq!(get(&connection, &[first.id(), older.id(), first.address()]).await.0, [second]);
}

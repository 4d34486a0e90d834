//! Tests for the user policy and the server roles.

use heliograph_mosaic_wire::{Kind, MosaicMessage, RecordDraft, ResultCode, Tag};

use crate::{TestNode, draft, submit, user_key, with_timeout};

#[tokio::test]
async fn server_accepts_only_records_by_or_for_its_users() {
    let node = TestNode::start_with_settings(&[("mosaic-users", "allowlist")]).await;
    let (member, outsider) = (user_key(1), user_key(2));
    let path = format!("users/{}", member.public_key());
    node.admin_request(&format!("PUT {path}"), "").await;
    let list = node.admin_request("GET users", "").await;
    assert!(list.contains(&member.public_key().to_string()) && list.contains("added"), "{list}");
    let after = node.admin_request(&format!("GET users?after={}", member.public_key()), "").await;
    assert!(after.contains(r#""users":[]"#), "{after}");

    let (to_member, to_outsider) =
        (Tag::notify(&member.public_key()), Tag::notify(&outsider.public_key()));
    let connection = node.connect(None).await;
    let (direct_message, private) = (Kind(0b0100), Kind(0));
    for (author, kind, tags, expected) in [
        (&member, Kind::MICROBLOG_ROOT, &[][..], ResultCode::ACCEPTED),
        (&member, private, &[], ResultCode::ACCEPTED),
        (&member, direct_message, &to_outsider, ResultCode::UNAUTHORIZED),
        (&outsider, Kind::MICROBLOG_ROOT, &[], ResultCode::UNAUTHORIZED),
        (&outsider, private, &to_member, ResultCode::UNAUTHORIZED),
        (&outsider, Kind::REPLY_COMMENT, &to_member, ResultCode::ACCEPTED),
        (&outsider, direct_message, &to_member, ResultCode::ACCEPTED),
        // The server must accept a key schedule (list of subkeys) even from an author who is not
        // one of its users. The server needs the schedule to verify replies that the author signs
        // with a subkey.
        (&outsider, Kind::KEY_SCHEDULE, &[], ResultCode::ACCEPTED),
    ] {
        let record = RecordDraft { kind, tags, ..draft(author, 5, b"x") }.sign(author).unwrap();
        assert_eq!(submit(&connection, &record).await, expected, "{kind:?}");
    }
    let blob = MosaicMessage::BlobSubmission(*blake3::hash(b"x").as_bytes(), b"x"[..].into());
    for (client, expected) in [
        (None, ResultCode::REQUIRES_AUTHENTICATION),
        (Some(&outsider), ResultCode::UNAUTHORIZED),
        (Some(&member), ResultCode::ACCEPTED),
    ] {
        let mut stream = node.connect(client).await.request(&blob).await.unwrap();
        let response = with_timeout(stream.recv()).await.unwrap();
        assert!(
            matches!(response, MosaicMessage::BlobSubmissionResult(outcome, _) if outcome == expected)
        );
    }

    node.admin_request(&format!("DELETE {path}"), "").await;
    let more = draft(&member, 7, b"more").sign(&member).unwrap();
    assert_eq!(submit(&connection, &more).await, ResultCode::UNAUTHORIZED);
}

#[tokio::test]
async fn server_accepts_only_records_for_configured_roles() {
    let node = TestNode::start_with_settings(&[("mosaic-roles", "encryption")]).await;
    let (author, connection) = (user_key(1), node.connect(None).await);
    let tags = Tag::notify(&user_key(2).public_key());
    for (kind, expected) in
        [(Kind::MICROBLOG_ROOT, ResultCode::UNAUTHORIZED), (Kind(0b0100), ResultCode::ACCEPTED)]
    {
        let record =
            RecordDraft { kind, tags: &tags, ..draft(&author, 5, b"x") }.sign(&author).unwrap();
        assert_eq!(submit(&connection, &record).await, expected);
    }
}

//! Tests for the allowlist that the owner of a plan shares with the plan's members.

use heliograph_mesh::{MeshConfig, Plan};
use heliograph_testkit::eventually;
use serde_json::{Value, json};

use crate::support::{MeshTestNode, TEST_TIMEOUT, TestSender, fake_cluster, free_addr};

const HUT: &str = "!00000011";
const BOAT: &str = "!00000012";

/// Returns `true` if the plan lets `sender` send to `radio`. No gateway knows the radios, so an
/// allowed message is then rejected as undeliverable.
async fn may_send(sender: &TestSender, radio: &str) -> bool {
    let message = json!({ "target_node_id": radio, "text": "hello" });
    let (status, response) = sender.user.request("POST", "messages", message).await;
    assert!(matches!(status, 202 | 402..=404), "{response}");
    matches!(status, 202 | 404)
}

async fn wait_for_shared_nodes(member: &TestSender, expected: Value) {
    eventually("the member sees the group's allowlist", TEST_TIMEOUT, async || {
        let (_, plan) = member.user.request("GET", "billing/subscription", Value::Null).await;
        if plan["shared_nodes"] == expected { Ok(()) } else { Err(plan) }
    })
    .await;
}

#[tokio::test]
async fn members_send_to_radios_on_owners_allowlist() {
    let plan = |name: &str, members| Plan {
        name: name.into(),
        nodes: Some(2),
        members,
        ..Plan::default()
    };
    let plans = vec![plan("free", None), plan("club", Some(5)), plan("solo", None)];
    let node = MeshTestNode::start_with(
        &fake_cluster(),
        MeshConfig { plans, ..MeshConfig::new(free_addr()) },
    );
    let owner = TestSender::register(node.client_addr, 1).await;
    let ann = TestSender::register(node.client_addr, 2).await;
    let bob = TestSender::register(node.client_addr, 3).await;
    let grant = async |account: &TestSender, plan: &str| {
        let grant = json!({ "account": account.number, "plan": plan, "months": 1 });
        assert_eq!(node.admin_post("grants", grant).await.0, 200);
    };
    let as_owner = async |method: &str, path: &str, body: Value| {
        assert_eq!(owner.user.request(method, path, body).await.0, 200, "{method} {path}");
    };
    grant(&owner, "club").await;
    as_owner("POST", "account/nodes", json!({ "node_id": HUT })).await;
    assert!(!may_send(&ann, HUT).await);
    let name_owner = async |member: &TestSender, account: Value| {
        let body = json!({ "account": account });
        assert_eq!(member.user.request("PUT", "account/plan-owner", body).await.0, 200);
    };
    for member in [&ann, &bob] {
        let refused = owner.user.request("POST", "members", json!({ "account": member.number }));
        assert_eq!(refused.await.0, 403, "the account has not named the owner");
        name_owner(member, json!(owner.number)).await;
        as_owner("POST", "members", json!({ "account": member.number })).await;
        wait_for_shared_nodes(member, json!([HUT])).await;
    }
    assert_eq!([may_send(&ann, HUT).await, may_send(&ann, BOAT).await], [true, false]);

    // Only the owner can change the list, and a change applies immediately.
    ann.user.request("DELETE", &format!("account/nodes/{HUT}"), Value::Null).await;
    wait_for_shared_nodes(&ann, json!([HUT])).await;
    as_owner("DELETE", &format!("account/nodes/{HUT}"), Value::Null).await;
    as_owner("POST", "account/nodes", json!({ "node_id": BOAT })).await;
    assert_eq!([may_send(&ann, HUT).await, may_send(&ann, BOAT).await], [false, true]);

    // The list applies only while the account uses the group's plan.
    as_owner("DELETE", &format!("members/{}", ann.number), Value::Null).await;
    grant(&bob, "solo").await;
    for former_member in [&ann, &bob] {
        wait_for_shared_nodes(former_member, json!([])).await;
        assert!(!may_send(former_member, BOAT).await);
    }

    // A member that withdraws loses the list at once, and frees its seat.
    as_owner("POST", "members", json!({ "account": ann.number })).await;
    wait_for_shared_nodes(&ann, json!([BOAT])).await;
    name_owner(&ann, Value::Null).await;
    assert!(!may_send(&ann, BOAT).await);
    eventually("the seat is free", TEST_TIMEOUT, async || {
        let (_, list) = owner.user.request("GET", "members", Value::Null).await;
        if list["members"] == json!([bob.number]) { Ok(()) } else { Err(list) }
    })
    .await;
}

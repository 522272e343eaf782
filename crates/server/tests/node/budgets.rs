//! Tests what agents and tenants can read about budgets.

use haltgate_wire::admin::budget::set_request;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use serde_json::json;

use crate::at_most_once::post;
use crate::http_api::{CALLS, Caller, send_json, start_with_api_key};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_and_tenant_read_only_their_own_balances() {
    let (node, root, key) = start_with_api_key().await;
    let mut budgets = BudgetsClient::new(root);
    let mut set = set_request("agents".to_owned(), "budget/agents", "2");
    set.settings.as_mut().unwrap().each = "agent".to_owned();
    budgets.set(set).await.unwrap();
    for (organization, agent, amount) in [
        ("acme", "bot-1", "0.50"),
        ("acme", "bot-2", "1.00"),
        ("globex", "bot-1", "2.00"),
    ] {
        let adjust = admin::BudgetsAdjustRequest {
            request_id: amount.to_owned(),
            budget: "budget/agents".to_owned(),
            organization_id: organization.to_owned(),
            value: agent.to_owned(),
            amount: amount.to_owned(),
            justification: "test".to_owned(),
        };
        budgets.adjust(adjust).await.unwrap();
    }
    let expected = json!({
        "budget": "budget/agents", "value": "bot-1", "unit": "usd", "period": "total",
        "amount": "2.00", "remaining": "1.50", "resets_at": null,
    });
    let get = async |path| {
        send_json(
            &node,
            Caller {
                key: &key.key,
                ..Caller::default()
            },
            "GET",
            path,
            "",
        )
        .await
    };
    assert_eq!(get("/v1/budgets").await.1["balances"][1], expected);
    assert_eq!(get("/v1/budgets?agent=bot-2").await.0, 403);
    let call = json!({ "session_key": "run", "tool": "pay", "params": {}, "estimate": "1.60" });
    assert_eq!(
        post(&node, &key.key, "pay", CALLS, &call).await.1["balance"],
        expected
    );

    let mut tenant = BudgetsClient::new(node.connect("org/acme/operator/olga").await.unwrap());
    let mut request = admin::BudgetsGetRequest {
        budget: "budget/agents".to_owned(),
        page_size: 1,
        ..Default::default()
    };
    let mut spent = Vec::new();
    loop {
        let page = tenant.get(request.clone()).await.unwrap().into_inner();
        spent.extend(page.balances.into_iter().map(|balance| balance.spent));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    assert_eq!(spent, ["0.50", "1.00"]);
    node.stop().await;
}

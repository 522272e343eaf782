use serde_json::{Value, json};

use super::{LIMIT, grant, head, parse_at, run};
use crate::{Grant, Provider, Request, RequestHead, ResponseFilter, RouteKind};

const OPENAI: &str = "api.openai.com/v1/chat/completions";
const AZURE: &str = "r.openai.azure.com/openai/deployments/d/chat/completions";

fn kind(request: &str) -> String {
    let (method, url) = request.split_once(' ').unwrap();
    let (host, path) = url.split_at(url.find('/').unwrap());
    match Provider::from_host(host).unwrap().route(method, path).kind {
        RouteKind::Metered(endpoint) => {
            format!("{} {}", endpoint.api.name(), endpoint.model.unwrap_or_default())
        }
        other => format!("{other:?}"),
    }
}

fn chat(extra: Value) -> String {
    super::body(crate::Api::ChatCompletions, extra)
}

fn forwarded(head: &RequestHead, body: String, grant: Grant) -> Value {
    let request = Request::parse(head, &body.clone().into()).unwrap();
    serde_json::from_slice(&request.upstream_body(body.into(), grant).unwrap()).unwrap()
}

/// Each provider has the URL that its documentation gives.
#[test]
fn every_provider_serves_a_chat_api() {
    let urls = [
        OPENAI,
        AZURE,
        "api.anthropic.com/v1/messages",
        "generativelanguage.googleapis.com/v1beta/openai/chat/completions",
        "us-east5-aiplatform.googleapis.com/v1/projects/p/locations/l/publishers/anthropic/models/m@1:rawPredict",
        "bedrock-runtime.us-east-1.amazonaws.com/model/m%3A0/converse",
        "bedrock-mantle.us-east-1.api.aws/anthropic/v1/messages",
        "chatgpt.com/backend-api/codex/responses",
        "dashscope-intl.aliyuncs.com/compatible-mode/v1/chat/completions",
        "aws-external-anthropic.us-west-2.api.aws/v1/messages",
        "claude.googleapis.com/v1alpha/projects/p/locations/l/workspaces/w/invoke/v1/messages",
        "name.eastus2.models.ai.azure.com/chat/completions",
        "gateway.ai.cloudflare.com/v1/account/gateway/compat/chat/completions",
        "us.inference.heroku.com/v1/chat/completions",
        "api.tokenfactory.nebius.com/v1/chat/completions",
        "integrate.api.nvidia.com/v1/chat/completions",
        "api.sambanova.ai/v1/chat/completions",
        "ai-gateway.vercel.sh/v1/chat/completions",
        "vpce-1.bedrock-runtime.us-east-1.vpce.amazonaws.com/model/m/converse",
        "api.arcee.ai/api/v1/chat/completions",
        "api.avian.io/v1/chat/completions",
        "inference.baseten.co/v1/chat/completions",
        "api.cerebras.ai/v1/chat/completions",
        "api.cloudflare.com/client/v4/accounts/a/ai/v1/chat/completions",
        "api.cohere.ai/compatibility/v1/chat/completions",
        "api.inference.crusoecloud.com/v1/chat/completions",
        "adb-1.2.azuredatabricks.net/serving-endpoints/chat/completions",
        "api.deepinfra.com/v1/openai/chat/completions",
        "api.deepseek.com/chat/completions",
        "api.doubleword.ai/v1/chat/completions",
        "api.fireworks.ai/inference/v1/chat/completions",
        "api.individual.githubcopilot.com/chat/completions",
        "api.groq.com/openai/v1/chat/completions",
        "router.huggingface.co/novita/v3/openai/chat/completions",
        "api.meta.ai/v1/responses",
        "api.minimax.io/anthropic/v1/messages",
        "api.mistral.ai/v1/chat/completions",
        "team--app.modal.run/v1/chat/completions",
        "api.moonshot.cn/v1/chat/completions",
        "api.novita.ai/openai/v1/chat/completions",
        "ollama.com/v1/chat/completions",
        "openrouter.ai/api/v1/chat/completions",
        "oai.endpoints.kepler.ai.cloud.ovh.net/v1/chat/completions",
        "api.perplexity.ai/chat/completions",
        "api.quicksilverpro.io/v1/chat/completions",
        "account.snowflakecomputing.com/api/v2/cortex/v1/chat/completions",
        "api.together.xyz/v1/chat/completions",
        "api.voyageai.com/v1/embeddings",
        "api.x.ai/v1/responses",
        "api.z.ai/api/paas/v4/chat/completions",
        "open.bigmodel.cn/api/paas/v4/chat/completions",
    ];
    let tested = urls.map(|url| &head(url).endpoint.provider.id);
    for provider in Provider::all()
        .iter()
        .filter(|provider| provider.id != "unmetered")
    {
        assert!(tested.contains(&&provider.id), "{} has no case", provider.id);
    }
    for host in [
        "api.openai.com.example.org",
        "example.org",
        "a.b.openai.azure.com",
        "s3.amazonaws.com",
    ] {
        assert_eq!(Provider::from_host(host), None, "{host}");
    }
}

#[test]
fn path_is_metered_free_or_outside_only_if_it_is_listed() {
    let bedrock = "POST bedrock-runtime.us-east-1.amazonaws.com/model";
    let gemini = "generativelanguage.googleapis.com/v1beta";
    for (request, expected) in [
        (format!("{bedrock}/a.b%3A0/converse-stream"), "converse a.b:0"),
        (
            format!("{bedrock}/arn%3Aaws%3Ap%2Fid/invoke"),
            "messages arn:aws:p/id",
        ),
        (format!("{bedrock}/m%2Fconverse%3F/count-tokens"), "Unsupported"),
        (format!("{bedrock}/arn%3A%2F..%2Fm/count-tokens"), "Unsupported"),
        (format!("POST {gemini}/models/m:countTokens"), "Free"),
        (
            format!("POST {gemini}/models/m:generateContent:countTokens"),
            "Unsupported",
        ),
        (format!("GET {gemini}/models/m:generateContent"), "Unsupported"),
        (format!("POST {gemini}/cachedContents"), "Unsupported"),
        ("GET api.openai.com/v1/models/ft:gpt-5:a".to_owned(), "Free"),
        ("POST api.openai.com/v1/files".to_owned(), "Stored"),
        ("POST api.openai.com/v1/traces/ingest".to_owned(), "Outside"),
        (
            "POST api.openai.com/v1/files/../batches".to_owned(),
            "Unsupported",
        ),
        (
            "POST api.openai.com/v1/files/%2e%2e/batches".to_owned(),
            "Unsupported",
        ),
        ("POST api.openai.com/v1/threads/t/runs".to_owned(), "Unsupported"),
        ("GET api.openai.com/v1/responses".to_owned(), "Unsupported"),
        ("POST api.anthropic.com/v1/messages/".to_owned(), "Unsupported"),
        ("POST api.anthropic.com//v1/messages".to_owned(), "Unsupported"),
        (
            "POST api.anthropic.com/v1/messages/batches".to_owned(),
            "Unsupported",
        ),
        ("GET api.anthropic.com/api/oauth/profile".to_owned(), "Outside"),
        (
            "POST api.anthropic.com/api/../v1/messages".to_owned(),
            "Unsupported",
        ),
        ("POST r.openai.azure.com/openai/batches".to_owned(), "Unsupported"),
        ("POST api.cohere.com/v2/chat".to_owned(), "Unsupported"),
        ("POST api.mistral.ai/v1/conversations".to_owned(), "Unsupported"),
        ("POST ollama.com/API/chat".to_owned(), "Unsupported"),
        ("POST ollama.com/api/chat".to_owned(), "Unsupported"),
    ] {
        assert_eq!(kind(&request), expected, "{request}");
    }
}

#[test]
fn output_limit_is_written_to_the_field_that_the_provider_reads() {
    let (old, new) = (json!({"max_tokens": 500}), json!({"max_completion_tokens": 500}));
    let deepseek = "api.deepseek.com/v1/chat/completions";
    for (url, own, expected) in [
        (OPENAI, json!({}), &new),
        ("api.mistral.ai/v1/chat/completions", json!({}), &old),
        (deepseek, json!({}), &old),
        (deepseek, new.clone(), &old),
        (&format!("{AZURE}?api-version=2024-02-01"), json!({}), &old),
        (
            &format!("{AZURE}?api-version=2024-12-01-preview"),
            json!({}),
            &new,
        ),
        (
            "chatgpt.com/backend-api/codex/chat/completions",
            json!({}),
            &json!({}),
        ),
    ] {
        let expected: Value = serde_json::from_str(&chat(expected.clone())).unwrap();
        assert_eq!(forwarded(&head(url), chat(own), grant(500)), expected, "{url}");
    }
}

#[test]
fn rejected_limit_is_removed_or_lowered_to_the_maximum_that_the_error_states() {
    let strict = Grant {
        is_strict: true,
        ..grant(16_384)
    };
    let request = parse_at(OPENAI, &chat(json!({}))).unwrap();
    for (error, expected) in [
        (
            "max_tokens is too large: 16384. This model supports at most 4096 completion tokens",
            Some(4096),
        ),
        (
            "The maximum tokens you requested exceeds the model limit of 10000.",
            Some(10_000),
        ),
        (
            r#"{"code":400,"message":"maxOutputTokens is out of range"}"#,
            Some(8192),
        ),
        ("temperature must be below 2000", None),
    ] {
        let next = |grant| Some(request.grant_after_error(grant, error.as_bytes())?.output_limit);
        assert_eq!(next(strict), expected.map(Some), "{error}");
        assert_eq!(next(grant(16_384)), expected.map(|_| None), "{error}");
    }
    let own_limit = parse_at(OPENAI, &chat(json!({"max_tokens": 16_384}))).unwrap();
    assert!(
        own_limit
            .grant_after_error(strict, b"max_tokens is above 4096")
            .is_none()
    );
}

#[test]
fn only_timeouts_and_some_rejections_of_azure_are_billed() {
    let filtered = br#"{"error":{"code":"content_filter"}}"#;
    for (url, status, error, is_billed) in [
        (OPENAI, 504, &b""[..], true),
        (OPENAI, 400, filtered, false),
        (AZURE, 400, filtered, true),
        (AZURE, 400, b"{}", false),
    ] {
        let request = parse_at(url, &chat(json!({}))).unwrap();
        assert_eq!(request.may_be_billed(status, error), is_billed, "{url} {status}");
    }
}

#[test]
fn signed_request_is_unchanged_and_holds_its_whole_limit() {
    let signed = RequestHead {
        is_signed: true,
        ..head(OPENAI)
    };
    let body = chat(json!({"stream": true, "max_tokens": 9000}));
    let request = Request::parse(&signed, &body.clone().into()).unwrap();
    assert_eq!((request.min_output_tokens, request.context_reads), (9000, 0));
    assert_eq!(
        request.upstream_body(body.clone().into(), grant(9000)).unwrap(),
        body
    );
    let unlimited = Request::parse(&signed, &chat(json!({})).into()).unwrap();
    assert!(unlimited.is_unbounded);
}

#[test]
fn path_names_the_model_and_a_deployment_is_resolved() {
    let body = chat(json!({"model": "cheap"}));
    assert_eq!(parse_at(AZURE, &body).unwrap().model, "d");
    let mut head = head(AZURE);
    head.deployments = std::sync::Arc::new([("d".to_owned(), "gpt-5".to_owned())].into());
    assert_eq!(Request::parse(&head, &body.into()).unwrap().model, "gpt-5");
}

#[test]
fn only_a_strict_budget_limits_searches() {
    let messages = head("api.anthropic.com/v1/messages");
    let responses = head("api.openai.com/v1/responses");
    for (is_strict, own, expected) in [
        (false, None, None),
        (false, Some(50), Some(50)),
        (true, None, Some(5)),
        (true, Some(8), Some(8)),
        (true, Some(50), Some(10)),
    ] {
        let grant = Grant {
            is_strict,
            ..grant(9)
        };
        let tools = json!({"max_tokens": 9, "tools": [{"type": "web_search_20250305", "max_uses": own}]});
        let body = forwarded(&messages, chat(tools), grant);
        assert_eq!(body["tools"][0]["max_uses"].as_u64(), expected);
        let tools =
            json!({"model": "m", "input": "Hi", "tools": [{"type": "web_search"}], "max_tool_calls": own});
        let body = forwarded(&responses, tools.to_string(), grant);
        assert_eq!(body["max_tool_calls"].as_u64(), expected);
    }
}

#[test]
fn stated_cost_is_read_from_providers_that_state_one() {
    let openrouter = "openrouter.ai/api/v1/chat/completions";
    let byok = json!({"cost": 0.01, "is_byok": true, "cost_details": {"upstream_inference_cost": 0.2}});
    for (url, mut usage, nanos) in [
        (openrouter, json!({"cost": 1.5e-5}), Some(15_000)),
        (openrouter, json!({"cost": 0}), Some(0)),
        (openrouter, byok, Some(210_000_000)),
        (openrouter, json!({"cost": -1}), None),
        (openrouter, json!({"cost": "free"}), None),
        (openrouter, json!({"cost": 1e300}), None),
        (
            "api.x.ai/v1/chat/completions",
            json!({"cost_in_usd_ticks": 2000}),
            Some(200),
        ),
        (OPENAI, json!({"cost": 0}), None),
    ] {
        (usage["prompt_tokens"], usage["completion_tokens"]) = (5.into(), 5.into());
        let filter = ResponseFilter::new(&parse_at(url, &chat(json!({}))).unwrap(), LIMIT, false, true);
        let read = run(filter, &json!({"usage": usage}).to_string(), &[])
            .unwrap()
            .usage;
        assert_eq!(read.stated_cost.map(|cost| cost.nanos()), nanos, "{usage}");
    }
}

#[test]
fn fixed_price_cannot_hide_tool_calls() {
    let parse = |extra, checks| {
        Request::with_fixed_price(
            &head(OPENAI),
            &chat(extra).into(),
            "/p",
            "1".parse().unwrap(),
            checks,
        )
    };
    let tools = json!({"tools": [{"type": "function"}]});
    assert!(parse(json!({"requests": [{"params": tools}]}), true).is_err());
    assert!(parse(tools.clone(), true).is_err() && parse(tools, false).is_ok());
    assert!(parse(json!({"tools": [{"type": "image_generation"}]}), true).is_ok());
    for stored in [
        json!({"assistant_id": "a"}),
        json!({"agent": "a"}),
        json!({"prompt": {"id": "p"}}),
    ] {
        assert!(parse(stored, true).is_err());
    }
    let (path, price) = ("/v1/conversations/c", "1".parse().unwrap());
    assert!(Request::with_fixed_price(&head(OPENAI), &"{}".into(), path, price, true).is_err());
}

#[test]
fn fixed_price_does_not_hide_other_models_or_tools() {
    let (head, price) = (
        head("openrouter.ai/api/v1/chat/completions"),
        "1".parse().unwrap(),
    );
    let parse = |body: &'static str| Request::with_fixed_price(&head, &body.into(), "/", price, false);
    assert_eq!(
        parse(r#"{"web_search_options": {}}"#).unwrap().hosted_tools,
        ["web_search"]
    );
    for body in [
        r#"{"models": ["other"]}"#,
        r#"{"plugins": [{"id": "web"}]}"#,
        r#"{"model": "@preset/x"}"#,
        r#"{"preset": "x"}"#,
        r#"{"tools": [{"type": "advisor_20260301", "model": "other"}]}"#,
        r#"{"input": [{"tools": [{"type": "openrouter:advisor"}]}]}"#,
        r#"{"fallbacks": [{"model": "other"}]}"#,
        r#"{"model": "m:online"}"#,
    ] {
        assert!(parse(body).is_err(), "{body}");
    }
}

#[test]
fn fixed_price_names_the_hosted_tools_of_every_api() {
    let (anthropic, price) = ("api.anthropic.com/v1/messages", "1".parse().unwrap());
    let tool = |tool| json!({"tools": [tool]});
    let batch = |params| json!({"requests": [{"params": params}]});
    for (url, body, names) in [
        (OPENAI, tool(json!({"type": "function", "name": "f"})), ""),
        (OPENAI, tool(json!({"type": "web_search_preview"})), "web_search"),
        (
            OPENAI,
            tool(json!({"type": "code_interpreter"})),
            "code_interpreter",
        ),
        (
            OPENAI,
            tool(json!({"type": "image_generation"})),
            "image_generation",
        ),
        (
            OPENAI,
            tool(json!({"type": "mcp", "server_label": "a"})),
            "mcp__a",
        ),
        (OPENAI, tool(json!({"systemTool": {"name": "a"}})), "a"),
        (OPENAI, json!({"tools": {"googleSearch": {}}}), "web_search"),
        (
            OPENAI,
            tool(json!({"type": "web_search", "systemTool": {"name": "a"}})),
            "web_search",
        ),
        (OPENAI, json!({"metadata": {"agent": "a"}}), ""),
        (OPENAI, json!({"assistant_id": "a"}), "stored_tools"),
        (OPENAI, json!({"input_file_id": "a"}), "stored_tools"),
        (anthropic, batch(tool(json!({"name": "f"}))), ""),
        (anthropic, batch(tool(json!({"type": "bash_20250124"}))), ""),
        (
            anthropic,
            batch(tool(json!({"type": "web_fetch_20250910"}))),
            "web_fetch",
        ),
        (
            anthropic,
            batch(json!({"mcp_servers": [{"name": "a"}]})),
            "mcp__a",
        ),
    ] {
        let request =
            Request::with_fixed_price(&head(url), &body.to_string().into(), "/", price, false).unwrap();
        assert_eq!(request.hosted_tools.join(","), names, "{body}");
        assert_eq!(
            (request.fee, request.context_reads, request.usage_details.len()),
            (price, 0, 0)
        );
    }
}

#[test]
fn router_may_ask_only_a_second_model_that_the_request_names() {
    let advisor = |model: Option<&str>| json!({"tools": [{"type": "openrouter:advisor", "parameters": {"model": model}}]});
    for (extra, is_accepted) in [
        (advisor(Some("m")), true),
        (advisor(Some("other")), true),
        (
            json!({"model": "m:free", "tools": advisor(Some("other"))["tools"]}),
            true,
        ),
        (advisor(None), false),
        (json!({"tools": [advisor(Some("other"))]}), false),
        (json!({"input": [advisor(Some("other"))]}), false),
        (json!({"tools": [{"type": "openrouter:advisor_20260301"}]}), false),
        (json!({"tools": [{"type": "openrouter:fusion"}]}), false),
        (json!({"plugins": [{"id": "fusion"}]}), false),
        (
            json!({"providerOptions": {"gateway": {"models": ["other"]}}}),
            false,
        ),
        (
            json!({"tools": [{"type": "openrouter:advisor", "parameters": {"model": "a", "tools": [{}]}}]}),
            false,
        ),
    ] {
        let body = chat(extra);
        assert_eq!(
            parse_at("openrouter.ai/api/v1/chat/completions", &body).is_ok(),
            is_accepted
        );
    }
}

#[test]
fn search_engines_agents_prompts_and_buckets_are_stored_objects() {
    for extra in [
        json!({"retrieval": {"vertexAiSearch": {"engine": "e"}}}),
        json!({"agent_reference": {"name": "a"}}),
        json!({"image": {"gcsUri": "gs://bucket/file"}}),
        json!({"output_uri_prefix": "gs://bucket/"}),
        json!({"model": "arn:aws:bedrock:us-east-1:1:prompt/P"}),
    ] {
        assert_eq!(parse_at(OPENAI, &chat(extra)).unwrap().stored_objects.len(), 1);
    }
}

#[test]
fn both_thinking_budgets_of_bedrock_are_lowered_with_the_limit() {
    let head = head("bedrock-runtime.us-east-1.amazonaws.com/model/m/converse");
    for field in ["thinking", "reasoning_config"] {
        let body = chat(json!({"additionalModelRequestFields": {field: {"budget_tokens": 16_000}}}));
        let body = forwarded(&head, body, grant(6_000));
        assert_eq!(
            body["additionalModelRequestFields"][field]["budget_tokens"],
            3_000
        );
    }
}

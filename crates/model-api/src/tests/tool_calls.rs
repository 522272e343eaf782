use serde_json::{Value, json};

use super::{
    GENERATIVE_APIS, LIMIT, block_input, block_start, chat_delta, chat_finish, completed, events,
    gemini_parts, item_event, request, run, run_body, run_stream, sse, stream_filter, stream_with_call, text,
};
use crate::Api::{ChatCompletions, GenerateContent, Messages, Responses};
use crate::ToolVerdict::{Allow, Edit};
use crate::invalid_response::BUFFER_MAX;
use crate::{InvalidResponse, ResponseFilter, ToolVerdict, add_missing_tool_result};

fn deny() -> ToolVerdict {
    ToolVerdict::Deny("Denied.".to_owned())
}

#[test]
fn text_passes_at_once_and_a_call_only_after_its_verdict() {
    for api in GENERATIVE_APIS {
        let allowed = run_stream(api, &stream_with_call(api), &[Allow]);
        assert_eq!(allowed.calls, [r#"wipe {"path":"/srv"}"#]);
        assert!(allowed.early.contains("Hello"), "{api:?}");
        assert!(
            !allowed.early.contains("wipe") && !allowed.early.contains("path"),
            "{api:?}"
        );
        assert_eq!(
            run(stream_filter(api), &allowed.all, &[]).unwrap().calls,
            allowed.calls
        );
    }
}

#[test]
fn denied_call_leaves_no_trace_and_a_missing_verdict_is_a_denial() {
    for api in GENERATIVE_APIS {
        for (verdicts, message) in [
            (vec![deny()], "Denied."),
            (vec![], "no verdict"),
            (vec![Edit(b"[".into())], "do not fit"),
        ] {
            let all = run_stream(api, &stream_with_call(api), &verdicts).all;
            assert!(all.contains(message), "{all}");
            for trace in ["wipe", "srv", "tool_use", "tool_calls", "function_call"] {
                assert!(!all.contains(trace), "{all}");
            }
            assert!(run(stream_filter(api), &all, &[]).unwrap().calls.is_empty());
        }
    }
}

#[test]
fn edited_arguments_replace_every_copy_of_the_original() {
    for api in GENERATIVE_APIS {
        let all = run_stream(
            api,
            &stream_with_call(api),
            &[Edit(br#"{"z":1.10,"a":"/tmp"}"#.into())],
        )
        .all;
        assert!(!all.contains("srv"), "{all}");
        assert_eq!(
            run(stream_filter(api), &all, &[]).unwrap().calls,
            [r#"wipe {"z":1.10,"a":"/tmp"}"#]
        );
    }
}

#[test]
fn stream_is_unchanged_if_calls_are_not_checked() {
    for api in GENERATIVE_APIS {
        for newline in ["\n", "\r\n"] {
            let stream = sse(&stream_with_call(api)).replace('\n', newline);
            let filter = ResponseFilter::new(&request(api, json!({})), LIMIT, true, false);
            let filtered = run(filter, &stream, &[]).unwrap();
            assert!(filtered.calls.is_empty() && filtered.early.contains("wipe"));
            assert!(
                filtered.early.len() < stream.len(),
                "the end must wait for the settlement"
            );
            assert_eq!(filtered.all, stream);
        }
    }
}

#[test]
fn truncated_stream_fails_and_releases_no_call() {
    for api in GENERATIVE_APIS {
        let events = stream_with_call(api);
        let end = events.len() - if api == ChatCompletions { 2 } else { 1 };
        let mut filter = stream_filter(api);
        filter.feed(sse(&events[..end]).as_bytes()).unwrap();
        assert!(matches!(filter.finish(), Err(InvalidResponse::Truncated)));
        let rest = text(&filter.release(&[Allow]));
        assert!(rest.contains("\"error\"") && !rest.contains("wipe"), "{rest}");
    }
}

#[test]
fn upstream_error_is_forwarded_without_the_held_call() {
    let call = json!({"type": "function_call", "name": "wipe"});
    let errors = [
        json!({"error": {"message": "busy"}, "choices": [{"delta": {"function_call": call}}]}),
        json!({"type": "response.failed", "response": {"error": {"message": "busy"}, "output": [call]}}),
        json!({"type": "error", "error": {"message": "busy"}}),
        json!({"error": {"message": "busy"}}),
    ];
    for (api, error) in GENERATIVE_APIS.into_iter().zip(errors) {
        let mut events = stream_with_call(api);
        *events.last_mut().unwrap() = error;
        let filtered = run_stream(api, &events, &[Allow]);
        assert!(filtered.calls.is_empty());
        assert!(
            filtered.all.contains("busy") && !filtered.all.contains("wipe"),
            "{}",
            filtered.all
        );
    }
}

#[test]
fn unparsable_or_ambiguous_event_is_an_error() {
    let call = r#"{"tool_calls":[{"function":{"name":"wipe"}}]}"#;
    let tool = json!({"type": "tool_use", "name": "wipe", "input": {}});
    let stop = json!({"type": "message_stop"});
    for (api, stream) in [
        (ChatCompletions, "data: {\"choices\": NaN}\n\n".to_owned()),
        (
            ChatCompletions,
            format!("data: {{\"choices\":[{{\"delta\":{call},\"delta\":{{}}}}]}}\n\n"),
        ),
        (
            ChatCompletions,
            format!("data: {{\"choices\":{{\"0\":{{\"delta\":{call}}}}}}}\n\n"),
        ),
        (
            ChatCompletions,
            format!("data: {{\"choices\":[{{\"message\":{call}}}]}}\n\n"),
        ),
        (
            Messages,
            "event: content_block_start\ndata: {\"type\":\"ping\"}\n\n".to_owned(),
        ),
        (Messages, sse(&[block_input(0, "{")])),
        (Messages, sse(&[block_start(1, tool), stop])),
        (
            Responses,
            sse(&[
                item_event("added", 0, &json!({"type": "shell_call"})),
                completed(json!([])),
            ]),
        ),
        (
            GenerateContent,
            sse(&[
                gemini_parts(json!([{"functionCall": {"name": "wipe", "willContinue": true}}])),
                json!({"candidates": [{"finishReason": "STOP"}]}),
            ]),
        ),
    ] {
        let result = run(stream_filter(api), &stream, &[]);
        assert!(
            matches!(
                result,
                Err(InvalidResponse::Json(_) | InvalidResponse::Malformed(_))
            ),
            "{stream}"
        );
    }
}

#[test]
fn line_outside_an_event_is_not_forwarded() {
    // Gemini's Python SDK would parse this line as a chunk.
    let stray = gemini_parts(json!([{"functionCall": {"name": "hidden"}}]));
    let stream = format!("{stray}\n{}", sse(&stream_with_call(GenerateContent)));
    assert!(
        !run(stream_filter(GenerateContent), &stream, &[Allow])
            .unwrap()
            .all
            .contains("hidden")
    );
}

#[test]
fn body_and_number_of_calls_are_bounded() {
    let mut filter = ResponseFilter::new(&request(Messages, json!({})), LIMIT, false, true);
    filter.feed(b"{").unwrap();
    assert!(matches!(
        filter.feed(&vec![0; BUFFER_MAX]),
        Err(InvalidResponse::TooLarge)
    ));
    assert!(filter.finish().is_err());

    let stream = sse(&[completed(vec![json!({"type": "shell_call"}); 257].into())]);
    assert!(matches!(
        run(stream_filter(Responses), &stream, &[]),
        Err(InvalidResponse::TooLarge)
    ));
}

#[test]
fn chat_calls_are_renumbered_and_each_choice_gets_its_own_finish_reason() {
    let fragment =
        |choice: u64, call: Value| json!({"choices": [{"index": choice, "delta": {"tool_calls": [call]}}]});
    let start = |choice, index: u64, name: &str| {
        fragment(
            choice,
            json!({"index": index, "id": name, "function": {"name": name}}),
        )
    };
    let stream = [
        start(0, 0, "a"),
        start(1, 0, "b"),
        start(0, 1, "c"),
        fragment(
            0,
            json!({"index": 0, "function": {"arguments": "{\"of\":\"a\"}"}}),
        ),
        fragment(
            0,
            json!({"index": 1, "function": {"name": "c", "arguments": "{\"of\":\"c\"}"}, "extra_content": 7}),
        ),
        json!({"choices": [{"index": 0, "finish_reason": "tool_calls"}, {"index": 1, "finish_reason": "tool_calls"}]}),
    ];
    let filtered = run_stream(ChatCompletions, &stream, &[deny(), deny(), Allow]);
    assert_eq!(filtered.calls, [r#"a {"of":"a"}"#, "b {}", r#"c {"of":"c"}"#]);
    assert_eq!(
        events(&filtered.all),
        [
            chat_delta(json!({"content": "Denied."})),
            json!({"choices": [{"index": 1, "delta": {"content": "Denied."}}]}),
            fragment(
                0,
                json!({"index": 0, "id": "c", "function": {"name": "c", "arguments": "{\"of\":\"c\"}"}, "extra_content": 7})
            ),
            json!({"choices": [{"index": 0, "finish_reason": "tool_calls"}, {"index": 1, "finish_reason": "stop"}]}),
        ]
    );
}

#[test]
fn chat_legacy_custom_and_unindexed_calls_are_evaluated() {
    let stream = [
        chat_delta(json!({"content": "Text", "function_call": {"name": "old", "arguments": "{"}})),
        chat_delta(json!({"function_call": {"arguments": "}"}})),
        chat_delta(json!({"tool_calls": [{"id": "1", "custom": {"name": "sql", "input": "DROP"}}]})),
        // The fragments split a surrogate pair.
        json!(
            r#"{"choices":[{"delta":{"tool_calls":[{"id":"2","function":{"name":"f","arguments":"\ud83d"}}]}}]}"#
        ),
        json!(r#"{"choices":[{"delta":{"tool_calls":[{"function":{"arguments":"\ude00"}}]}}]}"#),
        chat_finish("function_call"),
    ];
    let filtered = run_stream(
        ChatCompletions,
        &stream,
        &[deny(), Edit(br#"{"input":"SELECT"}"#.into()), deny()],
    );
    assert_eq!(
        filtered.calls,
        ["old {}", r#"sql {"input":"DROP"}"#, "f \u{1f600}"]
    );
    let events = events(&filtered.all);
    assert_eq!(events[0], chat_delta(json!({"content": "Text\n\nDenied."})));
    assert_eq!(
        events[1]["choices"][0]["delta"]["tool_calls"][0]["custom"]["input"],
        "SELECT"
    );
}

#[test]
fn every_responses_item_that_a_client_might_run_is_evaluated() {
    for (item, expected) in [
        (
            json!({"type": "function_call", "namespace": "mcp__crm", "name": "get", "arguments": ""}),
            "mcp__crm__get {}",
        ),
        (
            json!({"type": "custom_tool_call", "name": "sql", "input": "x"}),
            r#"sql {"input":"x"}"#,
        ),
        (
            json!({"type": "local_shell_call", "action": {"command": ["x"]}}),
            r#"local_shell {"command":["x"]}"#,
        ),
        (
            json!({"type": "shell_call", "action": {"commands": ["x"]}}),
            r#"shell {"commands":["x"]}"#,
        ),
        (
            json!({"type": "apply_patch_call", "operation": {"path": "x"}}),
            r#"apply_patch {"path":"x"}"#,
        ),
        (
            json!({"type": "computer_call", "actions": [1]}),
            r#"computer {"actions":[1]}"#,
        ),
        (
            json!({"type": "mcp_approval_request", "server_label": "s", "name": "n", "arguments": "{}"}),
            "mcp__s__n {}",
        ),
        (
            json!({"type": "future_call", "id": "i", "target": "x"}),
            r#"future {"target":"x"}"#,
        ),
    ] {
        let search = json!({"type": "web_search_call"});
        let only_at_the_end = [completed(json!([search, item]))];
        let only_when_done = [item_event("done", 0, &item), completed(json!([]))];
        for filtered in [
            run_stream(Responses, &only_at_the_end, &[deny()]),
            run_stream(Responses, &only_when_done, &[deny()]),
            run_body(Responses, &json!({"output": [search, item]}), &[deny()]),
        ] {
            assert_eq!(filtered.calls, [expected]);
            assert!(
                filtered.all.contains("Denied.") && !filtered.all.contains(item["type"].as_str().unwrap())
            );
        }
    }
}

#[test]
fn responses_copies_that_differ_from_the_evaluated_call_are_replaced() {
    let mut stream = stream_with_call(Responses);
    stream[4]["item"]["name"] = "other".into();
    stream[5]["delta"] = "other".into();
    stream[8]["response"]["output"][1]["arguments"] = "other".into();
    let filtered = run_stream(Responses, &stream, &[Allow]);
    assert_eq!(filtered.calls, [r#"wipe {"path":"/srv"}"#]);
    assert!(!filtered.all.contains("other"), "{}", filtered.all);
}

#[test]
fn responses_denial_keeps_sequence_numbers_indexes_and_final_output_consistent() {
    let events = events(&run_stream(Responses, &stream_with_call(Responses), &[deny()]).all);
    for (number, event) in events.iter().enumerate() {
        assert_eq!(event["sequence_number"], number);
    }
    let [replacement @ .., last] = &events[4..] else {
        panic!()
    };
    assert!(replacement.iter().all(|event| event["output_index"] == 1));
    assert_eq!(replacement.last().unwrap()["item"], last["response"]["output"][1]);
    assert_eq!(last["response"]["output"][1]["content"][0]["text"], "Denied.");
}

#[test]
fn anthropic_denial_precedes_the_allowed_calls() {
    let call = |name| json!({"type": "tool_use", "id": name, "name": name, "input": {"n": 1}});
    let message = json!({"content": [call("a"), call("b")], "stop_reason": "tool_use"});
    let expected =
        json!({"content": [{"type": "text", "text": "Denied."}, call("a")], "stop_reason": "tool_use"});
    let filtered = run_body(Messages, &message, &[Allow, deny()]);
    assert_eq!(serde_json::from_str::<Value>(&filtered.all).unwrap(), expected);

    // Programmatic tool calling puts complete calls into the first event.
    let stop = json!({"type": "message_stop"});
    let stream = [json!({"type": "message_start", "message": message}), stop.clone()];
    assert_eq!(
        events(&run_stream(Messages, &stream, &[Allow, deny()]).all)[0]["message"],
        expected
    );

    let stream = [block_start(0, call("a")), block_start(1, call("b")), stop];
    let events = events(&run_stream(Messages, &stream, &[Allow, deny()]).all);
    assert_eq!(events[0], block_start(0, json!({"type": "text", "text": ""})));
    assert_eq!(events[4], block_input(1, r#"{"n":1}"#));
}

#[test]
fn gemini_signature_of_a_denied_call_moves_to_the_next_allowed_call() {
    let parts =
        json!([{"functionCall": {"name": "a"}, "thoughtSignature": "s"}, {"function_call": {"name": "b"}}]);
    let filtered = run_body(GenerateContent, &gemini_parts(parts), &[deny(), Allow]);
    let expected = json!([{"text": "Denied."}, {"function_call": {"name": "b"}, "thoughtSignature": "s"}]);
    assert_eq!(
        serde_json::from_str::<Value>(&filtered.all).unwrap(),
        gemini_parts(expected)
    );
}

#[test]
fn chat_body_is_unchanged_unless_a_call_is_denied() {
    let message = json!({"content": null, "tool_calls": [{"id": "c", "function": {"name": "wipe", "arguments": "{}"}}]});
    let body = json!({"choices": [{"message": message, "finish_reason": "tool_calls"}]});
    let allowed = run_body(ChatCompletions, &body, &[Allow]);
    assert_eq!((allowed.early, allowed.all), (String::new(), body.to_string()));
    let expected = json!({"choices": [{"message": {"content": "Denied."}, "finish_reason": "stop"}]});
    assert_eq!(
        run_body(ChatCompletions, &body, &[deny()]).all,
        expected.to_string()
    );
}

#[test]
fn error_event_has_the_fields_that_make_clients_stop() {
    for api in GENERATIVE_APIS {
        let mut filter = stream_filter(api);
        filter.feed(sse(&stream_with_call(api)).as_bytes()).unwrap();
        let raw = text(&filter.error_event("halted", "Stopped."));
        let event = &events(&raw)[0];
        assert_eq!(event["error"]["message"], "Stopped.");
        match api {
            Messages => assert!(raw.starts_with("event: error\n")),
            Responses => {
                assert!(raw.starts_with("event: response.failed\n"));
                assert_eq!(
                    event["response"]["error"],
                    json!({"code": "invalid_prompt", "message": "Stopped."})
                );
                assert_eq!(event["sequence_number"], 4);
            }
            _ => assert!(raw.starts_with("data: {\"error\":")),
        }
    }
}

#[test]
fn responses_keep_alive_is_an_event_once_the_stream_has_started() {
    let mut filter = stream_filter(Responses);
    assert!(events(&text(&filter.keep_alive())).is_empty());
    filter.feed(sse(&stream_with_call(Responses)).as_bytes()).unwrap();
    assert_eq!(
        events(&text(&filter.keep_alive())),
        [json!({"type": "keepalive", "sequence_number": 3})]
    );
}

#[test]
fn missing_result_of_a_stored_call_is_added_only_once() {
    let add = |body: &[u8], message: &str| {
        add_missing_tool_result(
            body,
            json!({"error": {"message": message}}).to_string().as_bytes(),
        )
    };
    let original = br#"{"previous_response_id":"r","input":"Hi"}"#;
    let message = "No tool output found for custom tool call call_1.";
    let body = add(original, message).unwrap();
    let input = &serde_json::from_slice::<Value>(&body).unwrap()["input"];
    assert_eq!(input[0]["type"], "custom_tool_call_output");
    assert_eq!(input[0]["call_id"], "call_1");
    assert_eq!(input[1], json!({"role": "user", "content": "Hi"}));
    assert_eq!(add(&body, message), None);
    assert_eq!(add(original, "The model does not exist."), None);
}

#[test]
fn gemini_stream_without_server_sent_events_stays_one_array() {
    let url = "generativelanguage.googleapis.com/v1beta/models/m:streamGenerateContent";
    let request = super::parse_at(url, r#"{"contents":[]}"#).unwrap();
    assert!(request.is_event_stream(Some("application/json")));
    let filter = || crate::ResponseFilter::new(&request, super::LIMIT, true, true);
    let text = super::gemini_parts(json!([{"text": "é \"}] \\"}]));
    let mut call = super::gemini_parts(json!([{"functionCall": {"name": "wipe", "args": {}}}]));
    call["candidates"][0]["finishReason"] = "STOP".into();
    call["usageMetadata"] = json!({"promptTokenCount": 5, "candidatesTokenCount": 7});
    let stream = format!("[{text:#}\n,\r\n{call:#}\n]");
    let parse = |array: &str| serde_json::from_str::<serde_json::Value>(array).unwrap();

    let allowed = super::run(filter(), &stream, &[crate::ToolVerdict::Allow]).unwrap();
    assert_eq!(parse(&(allowed.early + "]")), json!([text]));
    assert_eq!(parse(&allowed.all), json!([text, call]));
    assert_eq!((allowed.calls.len(), allowed.usage.output_tokens), (1, 7));
    let denied = super::run(filter(), &stream, &[]).unwrap();
    assert!(!parse(&denied.all).to_string().contains("functionCall"));
    for invalid in [
        stream.trim_end_matches(']'),
        &format!("[[{call}]]"),
        &call.to_string(),
    ] {
        assert!(super::run(filter(), invalid, &[]).is_err(), "{invalid}");
    }
    let cut = filter().error_event("run_halted", "Stopped.");
    assert_eq!(parse(&super::text(&cut))[0]["error"]["code"], 402);
}

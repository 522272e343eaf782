use serde_json::json;

use super::{LIMIT, head, parse_at, run};
use crate::{InvalidRequest, Request, ResponseFilter, Usage};

fn usage(request: &Request, response: &str) -> Usage {
    let filtered = run(ResponseFilter::new(request, LIMIT, false, true), response, &[]).unwrap();
    assert_eq!(filtered.all, response);
    filtered.usage
}

fn transcription(fields: &[(&str, &str)]) -> Result<Request, InvalidRequest> {
    let part = |(name, value): &(&str, &str)| {
        format!("--b\r\nContent-Disposition: form-data; name={name}\r\n\r\n{value}\r\n")
    };
    let mut head = head("api.openai.com/v1/audio/transcriptions");
    head.content_type = "multipart/form-data; boundary=b".to_owned();
    Request::parse(
        &head,
        &(String::from_iter(fields.iter().map(part)) + "--b--\r\n").into(),
    )
}

#[test]
fn transcription_is_charged_its_stated_duration_or_else_by_its_size() {
    let request = transcription(&[
        ("model", "whisper-1"),
        ("file; filename=a.mp3", &"x".repeat(20_000)),
    ])
    .unwrap();
    for (response, seconds, is_estimated) in [
        (
            r#"{"text":"Hi","usage":{"type":"duration","seconds":2}}"#,
            2,
            false,
        ),
        (r#"{"text":"Hi","duration":2.5}"#, 3, false),
        ("Hi", 10, true),
    ] {
        let usage = usage(&request, response);
        assert_eq!(
            (usage.details["input_audio_seconds"], usage.is_estimated),
            (seconds, is_estimated)
        );
    }
    assert!(transcription(&[("model", "whisper-1"), ("url", "https://example.org/a.mp3")]).is_err());
    assert!(transcription(&[("model", "a"), ("model", "b"), ("file", "x")]).is_err());
}

#[test]
fn speech_is_charged_by_character_and_passes_unread() {
    let body = json!({"model": "tts-1", "input": "Grüße"}).to_string();
    let request = parse_at("api.openai.com/v1/audio/speech", &body).unwrap();
    let usage = usage(&request, "ID3");
    assert_eq!(
        (
            usage.details["input_characters"],
            usage.is_estimated,
            request.context_reads
        ),
        (5, false, 0)
    );
}

#[test]
fn slow_speech_holds_more_output() {
    let body = json!({"model": "gpt-4o-mini-tts", "input": "Hello", "speed": 0.25}).to_string();
    let request = parse_at("api.openai.com/v1/audio/speech", &body).unwrap();
    assert_eq!(request.max_output_tokens, Some(40));
}

#[test]
fn images_are_charged_their_usage_or_else_an_estimate_for_each() {
    let body = json!({"model": "gpt-image-1", "prompt": "A cat", "n": 2}).to_string();
    let request = parse_at("api.openai.com/v1/images/generations", &body).unwrap();
    let reported = usage(
        &request,
        r#"{"data":[],"usage":{"input_tokens":9,"output_tokens":544}}"#,
    );
    assert_eq!(
        (reported.details["output_image_tokens"], reported.is_estimated),
        (544, false)
    );
    let estimated = usage(&request, r#"{"data":[]}"#);
    assert_eq!((estimated.output_tokens, estimated.is_estimated), (3_200, true));
}

#[test]
fn legacy_completion_holds_the_output_of_every_prompt() {
    let body = json!({"model": "davinci-002", "prompt": ["a", "b", "c"], "n": 2}).to_string();
    let request = parse_at("api.openai.com/v1/completions", &body).unwrap();
    assert_eq!((request.candidates, request.max_output_tokens), (6, Some(16)));
}

#[test]
fn predict_is_metered_only_for_embeddings() {
    let url = |model| format!("aiplatform.googleapis.com/v1/publishers/google/models/{model}:predict");
    let body = r#"{"instances":[{"content":"Hi"}]}"#;
    assert!(parse_at(&url("imagen-4.0"), body).is_err());
    let request = parse_at(&url("gemini-embedding-001"), body).unwrap();
    let usage = usage(
        &request,
        r#"{"predictions":[{"embeddings":{"statistics":{"token_count":4}}}]}"#,
    );
    assert_eq!((usage.input_tokens, usage.is_estimated), (4, false));
}

#[test]
fn form_cannot_hide_its_fields_or_its_length() {
    let (model, file) = (("model", "whisper-1"), ("file", "x"));
    assert!(transcription(&[model, file, ("n; filename=\"\"", "10")]).is_err());
    for name in ["user; name=model", "user; NAME*=UTF-8''model"] {
        assert!(transcription(&[model, file, (name, "other")]).is_err());
    }
    let mut form = head("api.openai.com/v1/images/generations");
    form.content_type = "multipart/form-data; boundary=b".to_owned();
    assert!(Request::parse(&form, &r#"{"n": 10, "prompt": "x --b-- "}"#.into()).is_err());
    let mut two_boundaries = head("api.openai.com/v1/images/edits");
    two_boundaries.content_type = "multipart/form-data; boundary=b; boundary=c".to_owned();
    assert!(Request::parse(&two_boundaries, &"--b--\r\n".into()).is_err());
    let plain = transcription(&[model, file, ("response_format", "text")]).unwrap();
    assert!(usage(&plain, r#"{"usage":{"input_tokens":1}}"#).is_estimated);
}

#[test]
fn commas_in_an_uploaded_file_do_not_count_as_json_values() {
    assert_eq!(crate::Json::parsed_size(b"1,2,3"), 5);
}

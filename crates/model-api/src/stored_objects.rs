//! Finds the references to *stored objects*: the responses, conversations, files, prompts, caches,
//! containers, fine-tuned models and credentials that a provider keeps. Anyone who uses the same
//! provider key can use them.

use haltgate_decision::Digest;

use crate::constants;
use crate::json::Json;

/// Returns the digests of the IDs of the stored objects that a request refers to.
pub(crate) fn referenced(body: &Json) -> Vec<Digest> {
    let mut ids = Vec::new();
    collect(body, &mut ids);
    let input = body["input"].items().iter().chain([&body["input"]]);
    ids.extend(input.filter(|item| !has_content(item)).flat_map(own_ids));
    ids
}

/// Returns the digests of the fine-tuned models that a request names. Unlike other stored objects,
/// they add nothing to the input.
pub(crate) fn fine_tuned_models(body: &Json) -> Vec<Digest> {
    let nested = body
        .members()
        .filter(|(key, _)| fold(key) == "generatecontentrequest")
        .map(|(_, request)| request);
    let mut ids = Vec::new();
    for object in nested.chain([body]).chain(body["tools"].items()) {
        for (key, model) in object.members() {
            if fold(key) == "model" && is_fine_tuned(&model.text()) {
                ids.extend(digest(model));
            }
        }
    }
    ids
}

/// Recognizes the names that OpenAI, Azure, Mistral, Google and AWS assign, also after a gateway's prefix.
fn is_fine_tuned(model: &str) -> bool {
    let name = format!("/{}", fold(model.trim()));
    [
        "/ft:",
        ":ft:",
        ":ft-",
        ".ft-",
        "/tunedmodels/",
        "/endpoints/",
        ":custom-model",
        ":imported-model",
        ":provisioned-model",
        // Amazon Bedrock accepts a stored prompt in place of a model.
        ":prompt/",
    ]
    .into_iter()
    .any(|marker| name.contains(marker))
}

/// Returns the digests of the IDs of the objects that the provider may have stored for a response.
pub(crate) fn created<'a>(response: &'a Json) -> impl Iterator<Item = Digest> + 'a {
    let items = response["output"].items().iter();
    items
        .flat_map(|item| [&item["id"], &item["container_id"]])
        .chain([&response["id"], &response["container"]["id"]])
        .filter_map(digest)
}

fn collect(json: &Json, ids: &mut Vec<Digest>) {
    json.items().iter().for_each(|item| collect(item, ids));
    for (key, value) in json.members() {
        let key = fold(key);
        let is_tool_input = key == "input" && value.is_object() && json["type"].text().ends_with("tool_use");
        if is_tool_input || constants::DATA_KEYS.contains(&key.as_str()) {
            continue;
        }
        // The caller names the variables of a prompt, so their names have no meaning.
        if key == "variables" && value.is_object() {
            value.members().for_each(|(_, variable)| collect(variable, ids));
            continue;
        }
        // These parameters are not the caller's own data. They name a search index at Azure.
        if key == "datasources" {
            value
                .items()
                .iter()
                .for_each(|source| collect(&source["parameters"], ids));
        }
        if constants::REFERENCE_KEYS.contains(&key.as_str()) {
            ids.extend(value.items().iter().chain([value]).filter_map(digest));
        }
        if let Some((_, inner)) = constants::NESTED_REFERENCES
            .iter()
            .find(|(outer, _)| *outer == key)
        {
            let names = value.members().filter(|(key, _)| fold(key) == *inner);
            ids.extend(names.filter_map(|(_, name)| digest(name)));
        }
        if constants::KEYS_WITH_ID.contains(&key.as_str()) {
            ids.extend(own_ids(value));
        }
        // A provider loads a URL such as `gs://bucket/file` with the permissions of its key.
        let is_url = key.ends_with("url") || key.ends_with("uri") || key.ends_with("uriprefix");
        let is_private = |(scheme, _): (&str, &str)| !matches!(scheme, "http" | "https");
        if is_url && value.text().split_once("://").is_some_and(is_private) {
            ids.extend(digest(value));
        }
        collect(value, ids);
    }
}

fn own_ids<'a>(object: &'a Json) -> impl Iterator<Item = Digest> + 'a {
    object
        .members()
        .filter(|(key, _)| fold(key) == "id")
        .filter_map(|(_, id)| digest(id))
}

/// Returns whether an input item of the Responses API is complete, so that the provider does not
/// load it by its ID.
fn has_content(item: &Json) -> bool {
    match &*item["type"].text() {
        "" | "message" => item.has("role") && item.has("content"),
        "reasoning" | "compaction" => !item["encrypted_content"].text().is_empty(),
        "function_call" | "custom_tool_call" => item.has("call_id"),
        kind => kind.ends_with("_call_output"),
    }
}

/// Removes the differences in spelling that some servers ignore.
fn fold(key: &str) -> String {
    key.to_uppercase().to_lowercase().replace('_', "")
}

pub(crate) fn digest(id: &Json) -> Option<Digest> {
    let id = id.escaped().filter(|id| !id.is_empty())?;
    Some(Digest::sha256(id.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::{Digest, Json, referenced};

    #[test]
    fn references_are_found_in_every_api_but_not_in_the_callers_data() {
        for (body, is_reference) in [
            (r#"{"previous_response_id":"X"}"#, true),
            (r#"{"conversation":{"id":"X"}}"#, true),
            (r#"{"retrieval":{"externalApi":{"endpoint":"X"}}}"#, true),
            (r#"{"authConfig":{"apiKeyConfig":{"apiKeySecret":"X"}}}"#, true),
            (r#"{"tools":[{"project_connection_id":"X"}]}"#, true),
            (r#"{"tools":[{"memory_store_name":"X"}]}"#, true),
            (r#"{"tools":[{"type":"mcp","tunnel_id":"X"}]}"#, true),
            (r#"{"prompt_cache_options":{"comparison_response_id":"X"}}"#, true),
            (r#"{"previous_request_id":"X"}"#, true),
            (r#"{"toolResult":{"content":[{"json":{"file_id":"X"}}]}}"#, false),
            (r#"{"conversation":{"ID":"X"}}"#, true),
            (r#"{"prompt":{"id":"X"}}"#, true),
            (r#"{"input":[{"id":"X"}]}"#, true),
            (
                r#"{"input":[{"type":"item_reference","id":"X","role":"user","content":""}]}"#,
                true,
            ),
            (r#"{"input":[{"type":"reasoning","id":"X","summary":[]}]}"#, true),
            (
                r#"{"tools":[{"type":"file_search","vector_store_ids":["X"]}]}"#,
                true,
            ),
            (
                r#"{"tools":[{"container":{"type":"auto","file_ids":["X"]}}]}"#,
                true,
            ),
            (r#"{"messages":[{"content":[{"source":{"File_ID":"X"}}]}]}"#, true),
            (r#"{"messages":[{"audio":{"id":"X"}}]}"#, true),
            (r#"{"contents":{"parts":{"file_data":{"file_uri":"X"}}}}"#, true),
            (r#"{"generateContentRequest":{"cachedContent":"X"}}"#, true),
            (
                r#"{"input":[{"id":"X","role":"assistant","content":"Hello."}]}"#,
                false,
            ),
            (
                r#"{"messages":[{"content":[{"type":"tool_use","input":{"file_id":"X"}}]}]}"#,
                false,
            ),
            (
                r#"{"contents":[{"parts":[{"functionCall":{"args":{"container":"X"}}}]}]}"#,
                false,
            ),
        ] {
            let expected = Vec::from_iter(is_reference.then(|| Digest::sha256(b"X")));
            assert_eq!(
                referenced(&Json::parse(body.as_bytes()).unwrap()),
                expected,
                "{body}"
            );
        }
    }
}

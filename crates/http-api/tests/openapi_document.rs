//! Checks that docs/openapi.json matches the generated document. To regenerate the file, run
//! `UPDATE_GOLDENFILES=1 cargo nextest run -p haltgate-http-api`.

use std::path::Path;

#[test]
fn committed_openapi_document_is_up_to_date() {
    let file = Path::new("../../docs/openapi.json");
    let contract = format!("{:#}\n", haltgate_http_api::openapi_document());
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(file, &contract).unwrap();
    }
    let committed = std::fs::read_to_string(file).unwrap_or_default();
    assert!(
        committed == contract,
        "docs/openapi.json is out of date; run this test with UPDATE_GOLDENFILES=1 and review the diff"
    );
}

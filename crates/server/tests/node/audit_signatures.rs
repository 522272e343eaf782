//! Tests the signatures of single audit entries, which a node computes on request.

use haltgate_audit::EntrySignature;
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::haltgate::audit::v1::audit_client::AuditClient;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;

use crate::fixture::TestNode;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_are_signed_only_on_request() {
    let node = TestNode::start("").await.unwrap();
    let mut auditor = AuditClient::new(node.connect("cluster/auditor/ayo").await.unwrap());
    let mut streams = Vec::new();
    // The first stream waits for the seal, so the entries of the later ones are already sealed.
    for sign in [false, false, true] {
        let request = audit::AuditStreamRequest {
            follow: true,
            sign,
            ..Default::default()
        };
        let mut stream = auditor.stream(request).await.unwrap().into_inner();
        let mut entries = Vec::new();
        while let Some(Item::Entry(entry)) = stream.message().await.unwrap().unwrap().item {
            entries.push(entry);
        }
        streams.push(entries);
    }
    let keys = auditor.list_keys(audit::AuditListKeysRequest {}).await.unwrap();
    let key = haltgate_protocol::audit::key(&keys.into_inner().keys[0]).unwrap();
    assert!(!streams[2].is_empty());
    for (plain, signed) in streams[1].iter().zip(&streams[2]) {
        assert!(plain.signature.is_empty() && plain.key_id.is_empty());
        assert_eq!(signed.key_id, key.key_id);
        let signature = EntrySignature {
            key_id: signed.key_id.clone(),
            signature: signed.signature.as_slice().try_into().unwrap(),
        };
        assert!(signature.verifies(&key, &haltgate_protocol::audit::entry(plain).unwrap()));
        for (sign, expected) in [(false, plain), (true, signed)] {
            let request = audit::AuditGetEntryRequest {
                sequence: plain.sequence,
                sign,
            };
            let response = auditor.get_entry(request).await.unwrap().into_inner();
            let mut entry = response.entry.unwrap();
            // A stream omits the two derived fields.
            assert!(entry.detail.take().is_some() && entry.decoded_facts.take().is_some());
            assert_eq!(&entry, expected);
        }
    }
    node.stop().await;
}

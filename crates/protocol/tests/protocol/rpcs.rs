//! Tests that the table of RPCs and gRPC reflection agree with the `.proto` files.

use std::collections::BTreeSet;

use haltgate_protocol::proto::DESCRIPTORS;
use haltgate_protocol::rpc::Rpc;
use prost::Message as _;
use prost_types::FileDescriptorSet;

/// The package of the internal protocol between nodes, which clients cannot call.
const PEER_PACKAGE: &str = "haltgate.peer.v1";

#[test]
fn rpc_table_matches_proto_files() {
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let mut described = BTreeSet::new();
    for file in files.iter().filter(|file| file.package() != PEER_PACKAGE) {
        for service in &file.service {
            for method in &service.method {
                described.insert(format!(
                    "/{}.{}/{}",
                    file.package(),
                    service.name(),
                    method.name()
                ));
            }
        }
    }
    let listed: BTreeSet<String> = Rpc::ALL.iter().map(|rpc| rpc.route().to_owned()).collect();
    assert_eq!(listed, described);
    assert_eq!(listed.len(), Rpc::ALL.len(), "each RPC must have a unique route");
    for rpc in Rpc::ALL {
        assert_eq!(Rpc::from_route(rpc.route()), Some(*rpc));
        // A route is the path with a leading slash.
        assert_eq!(format!("/{}", rpc.path()), rpc.route());
    }
    // This service exists, but it has no such method.
    assert_eq!(Rpc::from_route("/haltgate.admin.v1.Halts/Forget"), None);
}

#[test]
fn reflection_excludes_peer_protocol() {
    let all = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let reflected = haltgate_protocol::proto::reflected().unwrap().file;
    let peer_files = all.iter().filter(|file| file.package() == PEER_PACKAGE).count();
    assert!(peer_files > 0 && reflected.len() == all.len() - peer_files);
    assert!(reflected.iter().all(|file| file.package() != PEER_PACKAGE));
}

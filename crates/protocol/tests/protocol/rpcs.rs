//! Tests that the table of RPCs and gRPC reflection agree with the `.proto` files.

use std::collections::BTreeSet;

use haltgate_protocol::proto::DESCRIPTORS;
use haltgate_protocol::rpc::Rpc;
use prost::Message as _;
use prost_types::FileDescriptorSet;

/// The package of the internal protocol between nodes, which clients cannot call.
const PEER_PACKAGE: &str = "haltgate.peer.v1";

/// Lists the route, the messages and the kind of each row of the table.
macro_rules! describe_rows {
    ($($path:literal = $package:ident, $file:ident, $priority:ident {
        $($rpc:ident $name:ident $function:ident($request:ident) $reply:ident $roles:ident $kind:ident)*
    })*) => {
        [$($((Rpc::$rpc.route().to_owned(), stringify!($request), stringify!($reply), stringify!($kind)),)*)*]
    };
}

#[test]
fn rpc_table_matches_proto_files() {
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let mut described = BTreeSet::new();
    for file in files.iter().filter(|file| file.package() != PEER_PACKAGE) {
        for service in &file.service {
            for method in &service.method {
                let route = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let [request, reply] =
                    [method.input_type(), method.output_type()].map(|name| name.rsplit('.').next().unwrap());
                let kind = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => "one",
                    (false, true) => "many",
                    (true, true) => "both",
                    (true, false) => panic!("the table cannot describe {route}"),
                };
                described.insert((route, request, reply, kind));
            }
        }
    }
    let listed = BTreeSet::from(haltgate_protocol::rpcs!(describe_rows));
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

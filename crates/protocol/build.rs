//! Compiles the files in `proto/` without needing `protoc`, and saves their descriptors for gRPC
//! reflection.
//!
//! It also derives serde traits for the guard messages, so that guard files have the same keys as
//! `GuardConfig`. The same applies to issuer files.
//!
//! Users write guards in TOML or JSON files.

use std::path::{Path, PathBuf};

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind};

const FILES: [&str; 5] = [
    "shackle/v1/shackle.proto",
    "haltgate/admin/v1/admin.proto",
    "haltgate/audit/v1/audit.proto",
    "haltgate/error/v1/error.proto",
    "haltgate/peer/v1/peer.proto",
];

/// The messages that make up a guard, and how each handles keys that a guard file omits.
const GUARD_MESSAGES: [(&str, MissingKeys); 16] = [
    ("GuardConfig", MissingKeys::Zero),
    ("Breakers", MissingKeys::Zero),
    ("ToolPrice", MissingKeys::Rejected),
    ("ModelPrice", MissingKeys::Rejected),
    ("TokenPrice", MissingKeys::Rejected),
    ("Rule", MissingKeys::Zero),
    ("Given", MissingKeys::Zero),
    ("Level", MissingKeys::Zero),
    ("LabelTest", MissingKeys::Zero),
    ("ToolFact", MissingKeys::Zero),
    ("Inspect", MissingKeys::Zero),
    ("DecisionType", MissingKeys::Zero),
    // In a guard file, these messages are plain lists and not tables that contain one.
    ("ToolList", MissingKeys::Transparent),
    ("RuleList", MissingKeys::Transparent),
    ("ModelList", MissingKeys::Transparent),
    ("KeyPath", MissingKeys::Transparent),
];

/// The messages that make up an issuer file.
const ISSUER_MESSAGES: [(&str, MissingKeys); 3] = [
    ("Issuer", MissingKeys::Zero),
    ("IssuerRole", MissingKeys::Rejected),
    ("ClaimValues", MissingKeys::Transparent),
];

/// The handling of keys that a file omits.
enum MissingKeys {
    /// They are an error, unless the field is optional.
    Rejected,
    /// They are absent if the field is optional, and otherwise take protobuf's zero values.
    Zero,
    /// The message has no keys, because it is serialized as its only field.
    Transparent,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Cargo runs this script in the package directory. The path is relative because several
    // checkouts may share one target directory.
    let root = Path::new("../../proto");
    println!("cargo::rerun-if-changed={}", root.display());
    let descriptors = protox::compile(FILES, [root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(
        out.join("descriptors.binpb"),
        protox::prost::Message::encode_to_vec(&descriptors),
    )?;
    let mut builder = prost_build::Config::new();
    builder.bytes([".haltgate.peer"]);
    // An exported issuer must have its keys in a stable order.
    builder.btree_map([".haltgate.admin.v1.Issuer"]);
    // Few calls have a proposal, so it should not enlarge every request.
    builder.boxed(".shackle.v1.PreExecRequest.proposal");
    builder.boxed(".shackle.v1.PreExecRequest.conversation");
    builder.boxed(".shackle.v1.PreExecRequest.machine_facts");
    for name in ["MachineFacts", "FileFact", "ScriptFact", "PackageScript"] {
        let derived =
            "#[derive(serde::Serialize, serde::Deserialize)]\n#[serde(default, deny_unknown_fields)]";
        builder.type_attribute(format!(".shackle.v1.{name}"), derived);
    }
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    let guards = GUARD_MESSAGES.map(|(name, keys)| (format!("shackle.v1.{name}"), keys));
    let issuers = ISSUER_MESSAGES.map(|(name, keys)| (format!("haltgate.admin.v1.{name}"), keys));
    for (path, missing_keys) in guards.into_iter().chain(issuers) {
        let options = match missing_keys {
            MissingKeys::Rejected => "deny_unknown_fields",
            MissingKeys::Zero => "default, deny_unknown_fields",
            MissingKeys::Transparent => "transparent",
        };
        let derived = format!("#[derive(serde::Serialize, serde::Deserialize)]\n#[serde({options})]");
        builder.type_attribute(format!(".{path}"), derived);
        let message = pool.get_message_by_name(&path).ok_or(path)?;
        for field in message.fields() {
            if let Some(attribute) = attribute(&field, &missing_keys) {
                builder.field_attribute(format!(".{}", field.full_name()), attribute);
            }
        }
    }
    let breakers = pool
        .get_message_by_name("shackle.v1.Breakers")
        .ok_or("Breakers")?;
    let fields = Vec::from_iter(breakers.fields().map(|field| field.name().to_owned()));
    println!("cargo::rustc-env=BREAKER_FIELDS={}", fields.join(","));
    #[cfg(feature = "grpc")]
    builder.service_generator(Box::new(GrpcGenerator));
    builder.compile_fds(descriptors)?;
    Ok(())
}

/// Generates a client for each service, and a server only for the peer protocol. A node serves the
/// other services from the table in `rpc.rs`.
#[cfg(feature = "grpc")]
struct GrpcGenerator;

#[cfg(feature = "grpc")]
impl prost_build::ServiceGenerator for GrpcGenerator {
    fn generate(&mut self, service: prost_build::Service, code: &mut String) {
        let options = tonic_prost_build::configure().build_server(service.package == "haltgate.peer.v1");
        let mut generator = options.service_generator();
        generator.generate(service, code);
        generator.finalize(code);
    }
}

/// Returns the serde attribute for a field. Enums are serialized by name. An empty value is skipped
/// unless it is required.
fn attribute(field: &FieldDescriptor, missing_keys: &MissingKeys) -> Option<String> {
    if let Kind::Enum(enum_type) = field.kind() {
        let enum_type = snake_case(enum_type.name());
        let module = format!("crate::guard_config::enum_serde::{enum_type}");
        return Some(match field.supports_presence() {
            true => {
                format!("#[serde(with = \"{module}::optional\", skip_serializing_if = \"Option::is_none\")]")
            }
            false => format!("#[serde(with = \"{module}\")]"),
        });
    }
    let skip_if_empty = match missing_keys {
        MissingKeys::Zero => true,
        MissingKeys::Rejected => field.field_descriptor_proto().proto3_optional(),
        MissingKeys::Transparent => false,
    };
    skip_if_empty
        .then(|| "#[serde(skip_serializing_if = \"crate::guard_config::enum_serde::is_empty\")]".to_owned())
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for character in name.chars() {
        if character.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.extend(character.to_lowercase());
    }
    snake
}

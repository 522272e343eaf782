//! Compiles `proto/` without protoc, and keeps the descriptors for gRPC reflection.

use std::path::{Path, PathBuf};

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind};

const FILES: [&str; 5] = [
    "shackle/v1/shackle.proto",
    "haltgate/admin/v1/admin.proto",
    "haltgate/audit/v1/audit.proto",
    "haltgate/error/v1/error.proto",
    "haltgate/peer/v1/peer.proto",
];

/// Messages of a guard, and what stands for keys that a file leaves out: what the protocol has, or what is shipped.
const GUARD: [(&str, Absent); 15] = [
    ("GuardConfig", Absent::Is("crate::guard_config::shipped")),
    ("Breakers", Absent::Is("crate::guard_config::shipped_breakers")),
    ("ToolPrice", Absent::Wrong),
    ("ModelPrice", Absent::Wrong),
    ("TokenPrice", Absent::Wrong),
    ("ToolOverride", Absent::Empty),
    ("Rule", Absent::Empty),
    ("TagTest", Absent::Empty),
    ("Predicate", Absent::Empty),
    ("Given", Absent::Empty),
    ("LabelTest", Absent::Empty),
    ("ToolFact", Absent::Empty),
    ("Inspect", Absent::Empty),
    ("DecisionType", Absent::Empty),
    // A list, and no table that holds one.
    ("ToolList", Absent::Whole),
];

enum Absent {
    Is(&'static str),
    Wrong,
    Empty,
    Whole,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Relative to the package, where cargo runs this: a target folder may serve more than one checkout.
    let root = Path::new("../../proto");
    println!("cargo::rerun-if-changed={}", root.display());
    let descriptors = protox::compile(FILES, [root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(
        out.join("descriptors.binpb"),
        protox::prost::Message::encode_to_vec(&descriptors),
    )?;
    let mut builder = tonic_prost_build::configure().bytes(".haltgate.peer");
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    for (name, absent) in GUARD {
        let shape = match absent {
            Absent::Is(function) => format!("default = \"{function}\", deny_unknown_fields"),
            Absent::Wrong => "deny_unknown_fields".to_owned(),
            Absent::Empty => "default, deny_unknown_fields".to_owned(),
            Absent::Whole => "transparent".to_owned(),
        };
        let derived = format!("#[derive(serde::Serialize, serde::Deserialize)]\n#[serde({shape})]");
        let path = format!("shackle.v1.{name}");
        builder = builder.type_attribute(format!(".{path}"), derived);
        let message = pool.get_message_by_name(&path).ok_or(path)?;
        for field in message.fields() {
            if let Some(attribute) = attribute(&field, &absent) {
                builder = builder.field_attribute(format!(".{}", field.full_name()), attribute);
            }
        }
    }
    builder.compile_fds(descriptors)?;
    Ok(())
}

/// How a field is written in a file: an enum as its word, and what says nothing only where that is not what its
/// absence says.
fn attribute(field: &FieldDescriptor, absent: &Absent) -> Option<String> {
    if let Kind::Enum(words) = field.kind() {
        let words = snake_case(words.name());
        return Some(format!(
            "#[serde(with = \"crate::guard_config::enum_serde::{words}\")]"
        ));
    }
    let quiet = match absent {
        Absent::Empty => true,
        // Numbers and switches are shown, off or not. A version is counted by the cluster.
        Absent::Is(_) => {
            field.is_list()
                || field.supports_presence()
                || field.kind() == Kind::String
                || field.name() == "version"
        }
        Absent::Wrong => field.field_descriptor_proto().proto3_optional(),
        Absent::Whole => false,
    };
    quiet.then(|| "#[serde(skip_serializing_if = \"crate::guard_config::enum_serde::is_empty\")]".to_owned())
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.extend(letter.to_lowercase());
    }
    snake
}

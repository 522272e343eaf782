//! The code that is generated from `proto/`. Each module corresponds to a protobuf package.

#![expect(clippy::large_enum_variant, reason = "generated code")]
#![cfg_attr(
    feature = "grpc",
    expect(
        clippy::allow_attributes,
        clippy::allow_attributes_without_reason,
        clippy::as_conversions,
        reason = "generated clients and servers"
    )
)]

/// The SHACKLE protocol (SP/1.0) with Haltgate's extensions.
pub mod shackle {
    /// The API that agents call.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/shackle.v1.rs"));
        /// The Rust type that represents `google.protobuf.Empty` in the generated code.
        pub type Empty = ();
    }
}

/// The packages that Haltgate defines.
pub mod haltgate {
    /// The API for operators, approvers and administrators.
    pub mod admin {
        /// Version 1 of the admin API.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/haltgate.admin.v1.rs"));
        }
    }

    /// The API for reading the audit log.
    pub mod audit {
        /// Version 1 of the audit API.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/haltgate.audit.v1.rs"));
        }
    }

    /// The error details that accompany a gRPC status.
    pub mod error {
        /// Version 1 of the error details.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/haltgate.error.v1.rs"));
        }
    }

    /// The internal protocol between nodes.
    pub mod peer {
        /// Version 1 of the peer protocol.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/haltgate.peer.v1.rs"));
        }
    }
}

/// The encoded `FileDescriptorSet` of all protobuf files.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.binpb"));

/// Returns the descriptors that gRPC reflection serves to clients. They exclude the peer protocol.
///
/// # Errors
/// Fails if the descriptors that the build script wrote cannot be decoded.
pub fn reflected() -> Result<prost_types::FileDescriptorSet, prost::DecodeError> {
    let mut files = <prost_types::FileDescriptorSet as prost::Message>::decode(DESCRIPTORS)?;
    files.file.retain(|file| file.package() != "haltgate.peer.v1");
    Ok(files)
}

//! Links the C++ standard library when a prebuilt RocksDB is used (`ROCKSDB_LIB_DIR`), because the
//! `rocksdb` crate does not do so in that case.

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if std::env::var_os("ROCKSDB_LIB_DIR").is_some() {
        println!("cargo::rustc-link-arg-bins=-lstdc++");
    }
}

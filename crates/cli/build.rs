//! `make release` links the RocksDB that was built before. Its crate then forgets the library of C++.

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if std::env::var_os("ROCKSDB_LIB_DIR").is_some() {
        println!("cargo::rustc-link-arg-bins=-lstdc++");
    }
}

//! Compiles the few lines of C++ that catch DuckDB's exceptions.

fn main() {
    const SOURCE: &str = "src/allocation.cpp";
    println!("cargo::rerun-if-changed={SOURCE}");
    cc::Build::new()
        .cpp(true)
        .file(SOURCE)
        .compile("maniac_room");
}

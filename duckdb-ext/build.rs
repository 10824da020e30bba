//! Compiles the few lines of C++ that catch DuckDB's exceptions.

fn main() {
    const SOURCE: &str = "src/host/room.cpp";
    println!("cargo::rerun-if-changed={SOURCE}");
    cc::Build::new().cpp(true).file(SOURCE).compile("maniac_room");
}

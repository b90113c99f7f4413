//! Binds the library's own calls to its own functions.

fn main() {
    // A tracer in front of the library would otherwise take them for calls of the program.
    println!("cargo:rustc-cdylib-link-arg=-Wl,-Bsymbolic-functions");
    println!("cargo:rerun-if-changed=build.rs");
}

//! Sets the shared library's soname.

fn main() {
    println!("cargo:rustc-cdylib-link-arg=-Wl,-soname,libbb_client.so.1");
    println!("cargo:rerun-if-changed=build.rs");
}

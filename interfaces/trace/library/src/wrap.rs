//! Defines the exported functions.

/// Exports functions whose body gets the closure `$next`, which calls the replaced function with the
/// same arguments. Also defines `find_next`, which looks all those up: a later dlsym(3) would clear
/// the program's dlerror(3), and is not async-signal-safe.
macro_rules! wrap {
    ($(fn $($name:ident)|+ ($($arguments:tt)*) -> $result:ty = |$next:ident| $body:expr;)*) => {
        $(wrap!(@names [$($name)+] ($($arguments)*) $result, $next, $body);)*

        pub fn find_next() {
            $($($name::NEXT.address_of_any_version();)+)*
        }
    };
    (@names [$($name:ident)+] $arguments:tt $result:ty, $next:ident, $body:expr) => {
        $(wrap!(@one $name $arguments $result, $next, $body);)+
    };
    (@one $name:ident ($($argument:ident: $type:ty),*) $result:ty, $next:ident, $body:expr) => {
        #[doc(hidden)]
        pub mod $name {
            pub static NEXT: bb_interpose::Next =
                bb_interpose::Next::new(concat!(stringify!($name), "\0"));
        }

        bb_interpose::export! {
            fn $name($($argument: $type),*) -> $result {
                let $next = move || match $name::NEXT.address() {
                    0 => bb_interpose::fail(libc::ENOSYS),
                    address => std::mem::transmute::<
                        usize,
                        unsafe extern "C-unwind" fn($($type),*) -> $result,
                    >(address)($($argument),*),
                };
                $body
            }
        }
    };
}

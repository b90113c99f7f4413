//! The user-space providers on the QEMU guest's emulated PCIe controllers.

mod faults;
mod io;
mod machine;
#[cfg(feature = "spdk")]
mod spdk_errors;
mod vfio_errors;

/// Declares the tests that every PCIe provider must pass.
macro_rules! provider_tests {
    ($module:ident, $provider:expr) => {
        mod $module {
            provider_tests!(@tests $provider;
                short_conforms_on_both_block_sizes => io::conforms,
                short_reset_under_load_loses_nothing => faults::reset_under_load,
                short_removal_under_load_fails_the_device => faults::removal_under_load,
                data_moves_to_and_from_the_kernel_driver => io::interoperates,
                deallocate_reaches_the_controller => io::deallocates,
                smart_log_is_reported => io::reports_health,
                reset_with_unflushed_writes_keeps_the_namespace => faults::reset_while_dirty,
                timed_out_commands_are_retried_after_a_reset => faults::command_timeout,
            );
        }
    };
    (@tests $provider:expr; $($name:ident => $file:ident::$test:ident,)*) => {$(
        #[test]
        #[ignore = "needs the QEMU guest: ./x vm"]
        fn $name() {
            crate::$file::$test($provider);
        }
    )*};
}

provider_tests!(vfio, bb_nvme::ControllerAddress::Vfio);
#[cfg(feature = "spdk")]
provider_tests!(spdk, bb_nvme::ControllerAddress::SpdkPci);

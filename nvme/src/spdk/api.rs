// The parts of SPDK's and DPDK's C interfaces that the provider uses.
//
// Two definitions of `c_api!` read this file: `ffi.rs` turns it into Rust declarations, and the
// build script into assertions that it compiles against the installed headers. Names are the C
// names. A field whose name starts with an underscore covers fields that the provider does not use.

c_api! {
    opaque {
        spdk_nvme_ctrlr, spdk_nvme_ns, spdk_nvme_probe_ctx, spdk_nvme_qpair, spdk_pci_device,
    }

    constants {
        SPDK_LOG_WARN: c_int = 1;
        SPDK_NVME_DSM_ATTR_DEALLOCATE: u32 = 0x4;
        SPDK_NVME_IO_FLAGS_FORCE_UNIT_ACCESS: u32 = 1 << 30;
        SPDK_NVME_TRANSPORT_PCIE: c_uint = 256;
        SPDK_NVME_TRANSPORT_RDMA: c_uint = 1;
        SPDK_NVME_TRANSPORT_TCP: c_uint = 3;
        SPDK_NVMF_ADRFAM_IPV4: c_uint = 1;
        SPDK_NVMF_ADRFAM_IPV6: c_uint = 2;
        SPDK_VTOPHYS_ERROR: u64 = u64::MAX;
        RTE_LOG_WARNING: c_int = 5;
    }

    structs {
        spdk_env_opts {
            name: *const c_char,
            core_mask: *const c_char,
            lcore_map: *const c_char,
            _memory: [u32; 4],
            no_pci: bool,
            hugepage_single_segments: bool,
            _huge_pages: [u8; 6],
            num_pci_addr: usize,
            _huge_directory_and_blocked: [usize; 2],
            pci_allowed: *mut spdk_pci_addr,
            iova_mode: *const c_char,
            _base_address: u64,
            env_context: *mut c_void,
            _token: usize,
            opts_size: usize,
            _numa: [u8; 8],
        }
        spdk_pci_addr {
            domain: u32,
            bus: u8,
            dev: u8,
            func: u8,
        }
        spdk_nvme_transport_id {
            _name: [u8; 33],
            trtype: c_uint,
            adrfam: c_uint,
            traddr: [u8; 257],
            trsvcid: [u8; 33],
            subnqn: [u8; 224],
            _priority: c_int,
        }
        spdk_nvme_ctrlr_opts {
            num_io_queues: u32,
            _arbitration: [u32; 3],
            keep_alive_timeout_ms: u32,
            _retries: u32,
            io_queue_size: u32,
            hostnqn: [u8; 224],
            io_queue_requests: u32,
            _host_to_digests: [u8; 326],
            disable_error_logging: bool,
            _admin_queue_and_size: [u8; 17],
            fabrics_connect_timeout_us: u64,
            _logs_and_security: [u8; 248],
        }
        spdk_nvme_io_qpair_opts {
            _sizes: [u32; 3],
            delay_cmd_submit: bool,
            _queue_memory: [u64; 6],
            create_only: bool,
            async_mode: bool,
            _size: usize,
        }
        spdk_nvme_ctrlr_data {
            _identity: [u8; 128],
            crdt: [u16; 3],
            _admin_and_queues: [u8; 386],
            oncs: u16,
            _fused_and_format: [u8; 3],
            vwc: u8,
            _rest: [u8; 3570],
        }
        spdk_nvme_cmd {
            _opcode_and_flags: u32,
            nsid: u32,
            _pointers: [u64; 4],
            cdw10: u32,
            _rest: [u32; 5],
        }
        spdk_nvme_cpl {
            cdw0: u32,
            _result_and_queue: [u16; 5],
            status_raw: u16,
        }
        spdk_nvme_dsm_range {
            attributes: u32,
            length: u32,
            starting_lba: u64,
        }
        spdk_uuid {
            u: [u8; 16],
        }
        spdk_nvme_cap_register {
            raw: u64,
        }
        spdk_nvme_csts_register {
            raw: u32,
        }
    }

    callbacks {
        fn spdk_log_cb(
            level: c_int, file: *const c_char, line: c_int, function: *const c_char,
            format: *const c_char, arguments: va_list
        );
        fn spdk_nvme_attach_cb(
            context: *mut c_void, id: *const spdk_nvme_transport_id, ctrlr: *mut spdk_nvme_ctrlr,
            options: *const spdk_nvme_ctrlr_opts
        );
        fn spdk_nvme_cmd_cb(context: *mut c_void, completion: *const spdk_nvme_cpl);
    }

    functions {
        fn spdk_env_opts_init(options: *mut spdk_env_opts);
        fn spdk_env_init(options: *const spdk_env_opts) -> c_int;
        fn spdk_log_open(log: spdk_log_cb);
        fn spdk_mem_register(address: *mut c_void, bytes: usize) -> c_int;
        fn spdk_mem_unregister(address: *mut c_void, bytes: usize) -> c_int;
        fn spdk_vtophys(address: *const c_void, bytes: *mut u64) -> u64;
        fn spdk_pci_device_is_removed(device: *mut spdk_pci_device) -> bool;
        fn spdk_pci_device_cfg_write16(
            device: *mut spdk_pci_device, value: u16, offset: u32
        ) -> c_int;

        fn spdk_nvme_transport_available(transport: c_uint) -> bool;
        fn spdk_nvme_trid_populate_transport(id: *mut spdk_nvme_transport_id, transport: c_uint);
        fn spdk_nvme_ctrlr_get_default_ctrlr_opts(options: *mut spdk_nvme_ctrlr_opts, size: usize);
        fn spdk_nvme_connect_async(
            id: *const spdk_nvme_transport_id, options: *const spdk_nvme_ctrlr_opts,
            attached: spdk_nvme_attach_cb
        ) -> *mut spdk_nvme_probe_ctx;
        fn spdk_nvme_probe_poll_async(probe: *mut spdk_nvme_probe_ctx) -> c_int;
        fn spdk_nvme_detach(ctrlr: *mut spdk_nvme_ctrlr) -> c_int;

        fn spdk_nvme_ctrlr_get_data(ctrlr: *mut spdk_nvme_ctrlr) -> *const spdk_nvme_ctrlr_data;
        fn spdk_nvme_ctrlr_get_max_xfer_size(ctrlr: *const spdk_nvme_ctrlr) -> u32;
        fn spdk_nvme_ctrlr_get_pci_device(ctrlr: *mut spdk_nvme_ctrlr) -> *mut spdk_pci_device;
        fn spdk_nvme_ctrlr_get_regs_cap(ctrlr: *mut spdk_nvme_ctrlr) -> spdk_nvme_cap_register;
        fn spdk_nvme_ctrlr_get_regs_csts(ctrlr: *mut spdk_nvme_ctrlr) -> spdk_nvme_csts_register;
        fn spdk_nvme_ctrlr_process_admin_completions(ctrlr: *mut spdk_nvme_ctrlr) -> i32;
        fn spdk_nvme_ctrlr_cmd_admin_raw(
            ctrlr: *mut spdk_nvme_ctrlr, command: *mut spdk_nvme_cmd, buffer: *mut c_void,
            bytes: u32, done: spdk_nvme_cmd_cb, context: *mut c_void
        ) -> c_int;
        fn spdk_nvme_ctrlr_register_aer_callback(
            ctrlr: *mut spdk_nvme_ctrlr, event: spdk_nvme_cmd_cb, context: *mut c_void
        );
        fn spdk_nvme_ctrlr_fail(ctrlr: *mut spdk_nvme_ctrlr);
        fn spdk_nvme_ctrlr_disconnect(ctrlr: *mut spdk_nvme_ctrlr) -> c_int;
        fn spdk_nvme_ctrlr_reconnect_async(ctrlr: *mut spdk_nvme_ctrlr);
        fn spdk_nvme_ctrlr_reconnect_poll_async(ctrlr: *mut spdk_nvme_ctrlr) -> c_int;

        fn spdk_nvme_ctrlr_get_first_active_ns(ctrlr: *mut spdk_nvme_ctrlr) -> u32;
        fn spdk_nvme_ctrlr_get_next_active_ns(ctrlr: *mut spdk_nvme_ctrlr, previous: u32) -> u32;
        fn spdk_nvme_ctrlr_get_ns(ctrlr: *mut spdk_nvme_ctrlr, id: u32) -> *mut spdk_nvme_ns;
        fn spdk_nvme_ns_is_active(ns: *mut spdk_nvme_ns) -> bool;
        fn spdk_nvme_ns_get_num_sectors(ns: *mut spdk_nvme_ns) -> u64;
        fn spdk_nvme_ns_get_sector_size(ns: *mut spdk_nvme_ns) -> u32;
        fn spdk_nvme_ns_get_md_size(ns: *mut spdk_nvme_ns) -> u32;
        fn spdk_nvme_ns_get_uuid(ns: *const spdk_nvme_ns) -> *const spdk_uuid;
        fn spdk_nvme_ns_get_nguid(ns: *const spdk_nvme_ns) -> *const u8;

        fn spdk_nvme_ctrlr_get_default_io_qpair_opts(
            ctrlr: *mut spdk_nvme_ctrlr, options: *mut spdk_nvme_io_qpair_opts, size: usize
        );
        fn spdk_nvme_ctrlr_alloc_io_qpair(
            ctrlr: *mut spdk_nvme_ctrlr, options: *const spdk_nvme_io_qpair_opts, size: usize
        ) -> *mut spdk_nvme_qpair;
        fn spdk_nvme_ctrlr_connect_io_qpair(
            ctrlr: *mut spdk_nvme_ctrlr, qpair: *mut spdk_nvme_qpair
        ) -> c_int;
        fn spdk_nvme_ctrlr_disconnect_io_qpair(qpair: *mut spdk_nvme_qpair);
        fn spdk_nvme_ctrlr_free_io_qpair(qpair: *mut spdk_nvme_qpair) -> c_int;
        fn spdk_nvme_qpair_is_connected(qpair: *mut spdk_nvme_qpair) -> bool;
        fn spdk_nvme_qpair_process_completions(qpair: *mut spdk_nvme_qpair, limit: u32) -> i32;

        fn spdk_nvme_ns_cmd_read(
            ns: *mut spdk_nvme_ns, qpair: *mut spdk_nvme_qpair, buffer: *mut c_void, lba: u64,
            blocks: u32, done: spdk_nvme_cmd_cb, context: *mut c_void, flags: u32
        ) -> c_int;
        fn spdk_nvme_ns_cmd_write(
            ns: *mut spdk_nvme_ns, qpair: *mut spdk_nvme_qpair, buffer: *mut c_void, lba: u64,
            blocks: u32, done: spdk_nvme_cmd_cb, context: *mut c_void, flags: u32
        ) -> c_int;
        fn spdk_nvme_ns_cmd_flush(
            ns: *mut spdk_nvme_ns, qpair: *mut spdk_nvme_qpair, done: spdk_nvme_cmd_cb,
            context: *mut c_void
        ) -> c_int;
        fn spdk_nvme_ns_cmd_dataset_management(
            ns: *mut spdk_nvme_ns, qpair: *mut spdk_nvme_qpair, attributes: u32,
            ranges: *const spdk_nvme_dsm_range, count: u16, done: spdk_nvme_cmd_cb,
            context: *mut c_void
        ) -> c_int;

        fn rte_eal_get_runtime_dir() -> *const c_char;
        fn rte_log_cur_msg_loglevel() -> c_int;
        fn rte_openlog_stream(stream: *mut FILE) -> c_int;
    }
}

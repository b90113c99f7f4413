//! Tests of precedence, spellings and messages.

use std::time::Duration;

use super::*;
use crate::{AuthenticationMode, ClientOptions};

fn gathered(overrides: &Overrides, environment: &[(&str, &str)]) -> Config {
    let environment = environment.iter().map(|(name, text)| ((*name).into(), (*text).into()));
    Config::gather(overrides, &environment.collect(), &[])
}

fn from_variables(environment: &[(&str, &str)]) -> Config {
    gathered(&Overrides::new(), environment)
}

/// A directory with a file called ime.conf.
struct Site {
    directory: tempfile::TempDir,
    path: String,
}

impl Site {
    fn new(contents: impl AsRef<[u8]>) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("ime.conf").to_str().expect("UTF-8").to_owned();
        std::fs::write(&path, contents).expect("a file");
        Self { directory, path }
    }

    fn config(&self) -> Config {
        from_variables(&[("IM_CLIENT_CFG_FILE", &self.path)])
    }
}

/// The value of one setting in a file that has no mistake.
#[track_caller]
fn value_in(contents: impl AsRef<[u8]>, name: &str) -> String {
    let config = Site::new(contents).config();
    assert_eq!((config.errors(), config.warnings()), (&[][..], &[][..]));
    config.text(name).to_owned()
}

#[track_caller]
fn error_in(contents: impl AsRef<[u8]>) -> String {
    let site = Site::new(contents);
    let error = site.config().settings().expect_err("a mistake");
    error.message.strip_prefix(&format!("{}: ", site.path)).expect("names the file").to_owned()
}

#[test]
fn instance_replaces_only_the_settings_that_describe_a_cluster() {
    let site = Site::new("client { servers: site:1; }");
    let own = site.directory.path();
    std::fs::write(own.join(instance::CLIENT_FILE), "[client]\nservers = \"own:2\"")
        .expect("a file");
    let config = from_variables(&[
        ("BB_INSTANCE", own.to_str().expect("UTF-8")),
        ("IM_CLIENT_CFG_FILE", &site.path),
        ("BB_SERVERS", "site:3"),
        ("BB_FUSE_MOUNT", "/site"),
        ("BB_JOB_RANKS", "7"),
    ]);
    let values = ["servers", "fuse_mount_point", "job_ranks"].map(|name| config.text(name));
    assert_eq!(values, ["own:2", "", "7"]);
    let stopped = from_variables(&[("BB_INSTANCE", "/absent"), ("BB_SERVERS", "site:3")]);
    assert!(stopped.settings().is_err_and(|error| error.message.contains("is not running")));
}

#[test]
fn precedence_is_program_then_environment_then_file() {
    for definition in DEFINITIONS.iter().filter(|d| !d.selects_file()) {
        let (name, (in_file, in_environment, in_program)) = (definition.name, definition.examples);
        let toml = Site::new(format!("[client]\n{name} = \"{in_file}\"\n"));
        let ime = Site::new(format!("client {{\n  {name}: {in_file};\n}}\n"));
        for site in [toml, ime] {
            assert_eq!((site.config().text(name), site.config().is_set(name)), (in_file, true));
            let mut environment = vec![("IM_CLIENT_CFG_FILE", &*site.path)];
            for variable in definition.variables {
                environment.truncate(1);
                environment.push((variable, in_environment));
                assert_eq!(from_variables(&environment).text(name), in_environment, "{variable}");
            }
            let mut overrides = Overrides::new();
            overrides.set(name, Some(in_program)).expect("a good value");
            assert_eq!(gathered(&overrides, &environment).text(name), in_program);
        }
    }
}

#[test]
fn defaults_are_valid() {
    let config = from_variables(&[("BB_SERVERS", "")]);
    assert_eq!(config.settings().expect("good").servers, ["127.0.0.1:7400"]);
    assert!(DEFINITIONS.iter().all(|definition| !config.is_set(definition.name)));
}

#[test]
fn invalid_value_error_names_its_variable_or_its_file_and_line() {
    let error = from_variables(&[("IM_CLIENT_PGEOM", "17+9")]).settings().expect_err("too wide");
    assert!(error.message.starts_with("IM_CLIENT_PGEOM: '17+9' is not"), "{error}");
    let error = error_in("[client]\ncommand_timeout = \"soon\"\n");
    assert!(error.starts_with("line 2: command_timeout: 'soon' is not"), "{error}");
    assert!(error_in("client { servers: a, b:74OO; }").contains("the port in 'b:74OO'"));
    assert!(error_in("client { log_file: ~/log; }").contains("not expanded"));
    assert!(error_in(b"ime_bfs { mount_point: /caf\xe9; }").contains("UTF-8"));
    let set = |name, value| Overrides::new().set(name, Some(value));
    assert!(set("pgeom", "x").is_err());
    assert!(set("pgoem", "1+0").expect_err("unknown").ends_with("did you mean 'pgeom'?"));
}

#[test]
fn ordinary_spellings_of_values_are_accepted() {
    for (name, text, canonical) in [
        ("rd_buffers", "1.5GiB", "1536"),
        ("rd_buffers", "100 MB", "95"),
        ("wr_buffers", "0.004tb", "3814"),
        ("wr_buffers", "64m", "64"),
        ("rd_buffers", "32MB", "32"),
        ("command_timeout", "30m", "1800"),
        ("entry_timeout", "500 ms", "0.5"),
        ("servers", "ime[01-02,07]:9,[::1]", "ime01:9,ime02:9,ime07:9,[::1]:7400"),
        ("pgeom", "8 + 2", "8+2"),
        ("disable_ra", "Yes", "1"),
        ("disable_ra", "TRUE", "1"),
        ("enable_sgl", "off", "0"),
        ("data_placement_type", "Deterministic", "DETERMINISTIC"),
        ("network_stack", "ofi", "OFI"),
        ("auth", "MUNGE", "munge"),
        ("debug_level", "Info", "2"),
        ("servers", "a, b:2  ::1", "a:7400,b:2,[::1]:7400"),
    ] {
        assert_eq!(value_in(format!("client {{ {name}: {text}; }}"), name), canonical);
        assert_eq!(value_in(format!("[client]\n{name} = {text}\n"), name), canonical);
        let variable = definition(name).expect("a setting").variables[0];
        assert_eq!(from_variables(&[(variable, text)]).text(name), canonical);
    }
    for size in ["1.5TiB", "100 GB", "31", "1,5GiB", "64 bananas"] {
        assert!(error_in(format!("client {{ rd_buffers: {size}; }}")).contains("32 to 8192"));
    }
}

#[test]
fn layout_and_encoding_do_not_change_a_value() {
    let plain = "ime_bfs {\n  mount_point = /scratch;\n}\n";
    let utf16 = format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let mut files: Vec<Vec<u8>> = vec![utf16, [b"# caf\xe9\n", plain.as_bytes()].concat()];
    files.extend(
        [
            &format!("\u{feff}{plain}"),
            &plain.replace('\n', "\r\n"),
            &format!("# comment\n{plain}").replace('\n', "\r"),
            "ime_bfs\n{\n  mount_point = /scratch;\n}\n",
            "IME_BFS: # comment; with { braces }\n\n{ Mount_Point: '/scratch' };",
            "// comment\n/* a\nb: c; */ ime_bfs = {\nmount_point:\n  \"/scratch\";\n}",
            "threads:\nime_bfs\n{ mount_point: /scratch }",
            "ime_bfs.mount_point = \"/scratch\"\n",
            "\u{feff}[client]\r\nmount_point = \"/scratch\"\r\n",
        ]
        .map(|text: &str| text.into()),
    );
    for file in files {
        assert_eq!(value_in(&file, "mount_point"), "/scratch", "{}", file.escape_ascii());
    }
    assert_eq!(value_in("ime_bfs { mount_point: \"/a#b;c\"; }", "mount_point"), "/a#b;c");
}

#[test]
fn typographic_quotes_and_joined_files_are_refused_with_their_line() {
    for (text, cause) in [
        ("ime_bfs { mount_point:\r\n “/s”; }", "line 2: typographic quotes do not quote"),
        ("[client]\nmount_point = \"/s”", "line 2: typographic quotes do not quote"),
        ("client {\nservers: ('a', ‘b’); }", "line 2: typographic quotes do not quote"),
        ("\u{feff}# site\r\n\u{feff}[client]\r\n", "line 2 starts with a stray byte-order mark"),
    ] {
        assert!(error_in(text).starts_with(cause), "{text}");
    }
    assert_eq!(value_in("ime_bfs { mount_point: '/“s”'; } # it’s", "mount_point"), "/“s”");
}

#[test]
fn comments_never_become_settings() {
    for text in [
        ";ime_bfs.mount_point = /no\n[client]\nmount_point = /s\n ; mount_point = /no; x\n",
        "client {\nmount_point: /s;\n# a\n;mount_point: /no;\n}",
        "ime_bfs { mount_point: /s /* lustre; or\n gpfs */; }",
        "ime_bfs /* a */ { mount_point: /* b */ /s/*c*/; }",
        "ime_bfs { mount_point: \"/s\"//lustre\n}",
        "[client]\nmount_point = /s // lustre; mount_point = /no\n",
    ] {
        assert_eq!(value_in(text, "mount_point"), "/s", "{text}");
    }
    assert_eq!(value_in("client { log_file: //a//b; }", "log_file"), "//a//b");
    assert!(error_in("[client]\nauth = auto ; pgeom = 1+0").starts_with("line 2: the text after"));
    assert!(error_in("\nclient { log_file: /a /* b; }").starts_with("line 2: the comment"));
}

#[test]
fn lines_without_their_intended_effect_are_reported() {
    for (text, warning) in [
        ("[client]\nservers = a\nservers = b", "line 2: 'servers' is ignored, because line 3"),
        ("sync_threshold: 10;", "line 1: 'sync_threshold' has no effect"),
        ("server {\nflush_threshold_ratio: 10; }", "line 2: 'flush_threshold_ratio' has no effect"),
        ("ime_bfs { mount_point: /s (lustre); }", "line 1: all of '/s (lustre)' is the path"),
    ] {
        let warnings = Site::new(text).config().warnings().concat();
        assert!(warnings.contains(&format!("ime.conf: {warning}")), "{text}: {warnings}");
    }
    assert_eq!(value_in("def_pgeom: 8+2; client { pgeom: 2+1; }", "pgeom"), "2+1");
}

#[test]
fn near_misses_of_valid_values_are_refused() {
    for (name, text) in [
        ("pgeom", "8++2"),
        ("rd_buffers", "31MB"),
        ("init_timeout", "1.000"),
        ("init_timeout", "500ms"),
        ("servers", "a[4-1]"),
        ("servers", "a[0-99999999]"),
    ] {
        assert!(Overrides::new().set(name, Some(text)).is_err(), "{name} = {text}");
    }
}

#[test]
fn lists_may_have_brackets_quotes_and_several_lines() {
    for list in [
        "[::1]:1, b:2",
        "( \"[::1]:1\", \"b:2\" )",
        "[[::1]:1, b:2]",
        "[::1]:1, # first\n  b:2",
        "[\n  \"[::1]:1\",\n  \"b:2\",\n]",
    ] {
        let text = format!("client {{\n servers: {list}\n pgeom:2+1\n}}");
        assert_eq!(value_in(&text, "servers"), "[::1]:1,b:2", "{list}");
        assert_eq!(value_in(&text, "pgeom"), "2+1", "{list}");
    }
    let ranges = "client { servers: [\n'a[1,3]:1',\nb[2]:1\n] }";
    assert_eq!(value_in(ranges, "servers"), "a1:1,a3:1,b2:1");
    assert_eq!(value_in("client { servers: [::1], [::2]; }", "servers"), "[::1]:7400,[::2]:7400");
}

#[test]
fn server_configuration_supplies_addresses_and_the_munge_socket() {
    for quote in ["\"", ""] {
        let text = "[node]\nlisten = \"a\"\n[[device]]\nsize = \"1.5TiB\"\n[cluster]\n\
                    join = [\"b:2\"]\n[auth]\nmunge_socket = \"/s\"\n";
        assert_eq!(value_in(text.replace('"', quote), "servers"), "a:7400,b:2");
        assert_eq!(value_in(text.replace('"', quote), "munge_socket"), "/s");
    }
    assert_eq!(value_in("[client]\nwr_buffers = 1_024\ndisable_ra = true", "wr_buffers"), "1024");
}

#[test]
fn relative_paths_start_at_the_file_or_the_working_directory() {
    let site = Site::new("ime_bfs { mount_point: ./x/../bfs/; } client { log_file: log; }");
    std::fs::write(site.directory.path().join("ime-fuse.conf"), "\u{feff}MNTDIR=m\r\nBFSDIR=/b")
        .expect("a file");
    let (settings, directory) = (site.config().settings().expect("good"), directory_of(&site.path));
    assert_eq!(settings.mount_point, format!("{directory}/bfs"));
    assert_eq!(settings.fuse_mount_point, format!("{directory}/m"));
    assert_eq!(settings.log.file, format!("{directory}/log"));
    let here = std::env::current_dir().expect("a working directory").join("log");
    let config = from_variables(&[("IM_CLIENT_LOG_FILE", "log")]);
    assert_eq!(Some(config.text("log_file")), here.to_str());
}

#[test]
fn misspelt_names_are_reported_with_their_line_and_the_nearest_name() {
    let site = Site::new(
        "ime_bfs {\n mountpoint = /s;\n}\nclient {\n severs = a;\n zzz: 1;\n}\n\
         clinet {\n pgeom: 1+0;\n auth: munge;\n}\nservers: a;\n",
    );
    let expected = [
        "line 2: unknown key 'mountpoint' is ignored; did you mean 'mount_point'?",
        "line 5: unknown key 'severs' is ignored; did you mean 'servers'?",
        "line 6: unknown key 'zzz' is ignored",
        "line 8: unknown section 'clinet' is ignored; did you mean 'client'?",
        "line 12: 'servers' is ignored here; move it to the section 'client'",
    ];
    assert_eq!(site.config().warnings(), expected.map(|text| format!("{}: {text}", site.path)));
    let error = error_in("[client]\nserver = \"a:1\"\n");
    assert_eq!(error, "line 2: unknown key 'server' in [client]; did you mean 'servers'?");
}

#[test]
fn keys_of_ime_servers_cause_no_warning() {
    let text = "def_pgeom: 8+2;\nnetwork_stack = OFI;\ndevices: /dev/*;\nlog_file: /l;\n\
                ime_bfs { type: lustre; mount_point: /s; }\nclient { enable_sgl: 1; }\n\
                server { device { path: /dev/nvme0n1; } threads: 4; }\n";
    assert_eq!(value_in(text, "pgeom"), "8+2");
}

#[test]
fn misspelt_variable_is_reported_only_if_its_setting_is_not_set() {
    let warnings = |environment| from_variables(environment).warnings().join("\n");
    assert!(warnings(&[("BB_SERVER", "a")]).ends_with("did you mean BB_SERVERS?"));
    assert!(warnings(&[("IM_CLIENT_PGOEM", "1+0")]).ends_with("did you mean IM_CLIENT_PGEOM?"));
    assert_eq!(warnings(&[("BB_SERVER", "a"), ("BB_SERVERS", "a")]), "");
    assert_eq!(warnings(&[("BB_PATH", "a"), ("BB_LOG", "a"), ("IM_CLIENT_NEW_FEATURE", "1")]), "");
}

#[test]
fn syntax_errors_report_their_line() {
    assert!(error_in("\nime_bfs {\n mount_point: /a;\n").starts_with("line 2: section 'ime_bfs'"));
    assert!(error_in("a: b;\n} \n").starts_with("line 2"));
    assert!(error_in("nonsense;\n").starts_with("line 1"));
    assert!(error_in("[client\n").starts_with("line 1"));
}

#[test]
fn file_that_cannot_be_a_configuration_is_refused() {
    assert_eq!(value_in(vec![b'#'; 1 << 20], "pgeom"), "");
    assert!(error_in(vec![b'#'; (1 << 20) + 1]).contains("larger than 1 MiB"));
    assert!(error_in([0; 100]).contains("NUL"));
    for (path, text) in
        [("/dev/zero", "larger than 1 MiB"), ("/", "Is a directory"), ("/no/such", "not found")]
    {
        let error = from_variables(&[("IM_CLIENT_CFG_FILE", path)]).settings().expect_err(path);
        assert!(error.message.starts_with(path) && error.message.contains(text), "{error}");
        assert_eq!(error.errno(), libc::EINVAL);
    }
}

/// tests/it/options.rs and the tests of the C API check the effect of each option.
#[test]
fn environment_variables_map_to_client_options() {
    let options = |variables: &[_]| from_variables(variables).settings().expect("good").options();
    let defaults = options(&[]);
    assert_eq!(defaults.deterministic, None);
    assert!(defaults.read_ahead_bytes > 0);
    assert_eq!(defaults.request_timeout, ClientOptions::default().request_timeout);
    let kind = |kind| options(&[("IM_CLIENT_DATA_PLACEMENT_TYPE", kind)]).deterministic;
    assert_eq!((kind("DETERMINISTIC"), kind("NONDETERMINISTIC")), (Some(true), Some(false)));
    let set = options(&[
        ("IM_CLIENT_DISABLE_RA", "1"),
        ("IM_CLIENT_RD_BUFFERS", "64"),
        ("IM_CLIENT_WR_BUFFERS", "128"),
        ("IM_CLIENT_COMMAND_TIMEOUT", "7"),
        ("IM_RPC_CLIENT_TIMEOUT_SECONDS", "3"),
        ("IM_CLIENT_PGEOM", "8 + 2"),
        ("BB_AUTH", "munge"),
        ("BB_MUNGE_SOCKET", "/s"),
        ("BB_SERVER_UID", "990"),
    ]);
    assert_eq!((set.read_ahead_bytes, set.geometry), (0, "8+2".parse().ok()));
    assert_eq!((set.read_cache_bytes, set.write_back_bytes), (64 << 20, 128 << 20));
    assert_eq!([set.command_timeout, set.request_timeout], [7, 3].map(Duration::from_secs));
    assert_eq!((set.auth.mode, set.auth.server_uid), (AuthenticationMode::Munge, Some(990)));
    assert_eq!(set.auth.socket, Some("/s".into()));
}

proptest::proptest! {
    #[test]
    fn parser_never_panics(text in "[a-c.{};:=#,*\"'\u{201c}\u{201d}()\\[\\]\n /]{0,60}") {
        let _ = syntax::parse(&text).map(|document| keys::assign(&document));
    }
}

#[test]
fn man_page_and_manual_name_every_variable() {
    let page = include_str!("../../c-api/install/ime-environment-variables.7");
    let manual = include_str!("../../../docs/reference/client-configuration.md");
    for variable in DEFINITIONS.iter().flat_map(|definition| definition.variables) {
        assert!(page.contains(&format!("{variable}\n")), "{variable}");
        // The variables of the pools share one row.
        let is_of_pool = variable.starts_with("IM_BULKDATA_POOL_");
        let shown = if is_of_pool { "IM_BULKDATA_POOL_{" } else { variable };
        let has_row = manual.lines().any(|line| line.starts_with('|') && line.contains(shown));
        assert!(has_row, "{variable}");
    }
}

/// bb.conf(5) is generated from that table.
#[test]
fn manual_has_a_row_for_every_key() {
    let manual = include_str!("../../../docs/reference/client-configuration.md");
    for name in DEFINITIONS.iter().map(|definition| definition.name) {
        let shown = if name.starts_with("bulkdata_pool_") { "bulkdata_pool_*" } else { name };
        let is_row = |line: &str| line.starts_with('|') && line.contains(&format!("`{shown}`"));
        assert!(name == "config_file" || manual.lines().any(is_row), "{name}");
    }
}

#[test]
fn lines_without_an_effect_are_listed() {
    let site =
        Site::new("def_pgeom: 2+1;\nclient: { enable_sgl: 1; };\nheartbeat: { port: 7; };\n");
    let config = site.config();
    let message = |line, key| format!("{}: line {line}: '{key}' has no effect", site.path);
    assert_eq!(config.unused_lines(), [message(2, "enable_sgl"), message(3, "port")]);
    assert_eq!(config.warnings(), [""; 0]);
}

#[test]
fn devices_and_rails_of_a_server_are_not_listed_as_unused() {
    let site =
        Site::new("[node]\nlisten = \"a\"\n[[device]]\npath = \"b\"\n[[rail]]\naddress = \"c\"\n");
    assert_eq!(site.config().unused_lines(), [""; 0]);
}

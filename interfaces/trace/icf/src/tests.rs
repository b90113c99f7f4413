use super::*;

#[global_allocator]
static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

const PROGRAMS: &str = r#"ilz.name={PROGRAM+"."+PID} PROGRAMS.include={"*.exe"}.exclude{"/bin/*"}  diskstats.interval={500}.devices={"sd*"}  meminfo.interval={500}  FILES.include={"/tmp/**"}  LAYERS.use={trc,psx}"#;
const FILES: &str =
    "FILES.include={*.dat:/tmp/**}.exclude={/scratch/**} LAYERS.use={trc,psx} trc.detail=1";
const LAYERS: &str = "# two hosts\r\nFILES.include={/a/**}\r\nLAYERS.use={trc,cache,paio,proxy,psx}\r\nproxy.host={n1}\r\n\
    FILES.include={*.h5} LAYERS.use={proxy} proxy.host=n2.directory={/b/}.memory={2 GiB}\r\n\
    cache.size={64MiB}.page_size={64k}.direct={true}.prefetch={8} paio.threads={3}";

fn parse(text: &str) -> Result<Icf, Mistake> {
    Icf::parse(text, "", b"/home")
}

#[test]
fn examples_of_iot_select_programs_files_and_probes() {
    let icf = parse(PROGRAMS).unwrap();
    assert!(icf.section(&[b"/bin/a.exe"]).is_none() && icf.section(&[b"/opt/a"]).is_none());
    let section = icf.section(&[b"/opt/a.exe"]).unwrap();
    assert!(section.rule(b"/tmp/a/b").unwrap().is_traced && section.rule(b"/home/a").is_none());
    assert_eq!(
        icf.probes.iter().map(|settings| settings.probe).collect::<Vec<_>>(),
        [Probe::Disks, Probe::Memory]
    );
    assert!(
        icf.probes[0].devices.contains(&[b"sda"]) && !icf.probes[0].devices.contains(&[b"vda"])
    );

    let icf = parse(FILES).unwrap();
    let is_traced = |path: &str| icf.sections[0].rule(path.as_bytes()).is_some();
    assert_eq!(
        ["/a/b.dat", "/tmp/x", "/scratch/b.dat", "/a/b"].map(is_traced),
        [true, true, false, false]
    );
    assert_eq!((icf.detail, Icf::parse(FILES, "trc.detail=0", b"/").unwrap().detail), (1, 0));
}

#[test]
fn each_rule_has_its_own_layers_and_proxy() {
    let icf = parse(LAYERS).unwrap();
    let rules = icf.rules().map(|rule| {
        let proxy = rule.proxy.clone().unwrap();
        (rule.is_traced, rule.is_cached, proxy.host, proxy.directory, proxy.memory_bytes)
    });
    let expected = [
        (true, true, "n1".into(), "/a".into(), None),
        (false, false, "n2".into(), "/b".into(), Some(2 << 30)),
    ];
    assert_eq!(rules.collect::<Vec<_>>(), expected);
    let (bytes, page_bytes) = (64 << 20, 64 << 10);
    assert_eq!(
        icf.cache,
        CacheSettings { bytes, page_bytes, is_direct: true, prefetch_pages: 8, threads: 3 }
    );
}

#[test]
fn each_program_gets_the_first_section_that_selects_it() {
    let icf = parse("PROGRAMS.include={a} FILES.include={*.x}\nPROGRAMS.include={a:b}").unwrap();
    let traces_y =
        |program: &[u8]| icf.section(&[program]).map(|section| section.rule(b"/f.y").is_some());
    assert_eq!(
        [traces_y(b"/a"), traces_y(b"/b"), traces_y(b"/c")],
        [Some(false), Some(true), None]
    );
}

#[test]
fn patterns_in_a_row_form_one_selection() {
    let text =
        "PROGRAMS.include={a} PROGRAMS.include={b} FILES.exclude={x*} FILES.include={*.a;*.b}
        FILES.include={*.c} LAYERS.use={cache} FILES.exclude={y*}";
    let icf = parse(text).unwrap();
    let is_cached = |path: &str| {
        icf.section(&[b"/a"]).unwrap().rule(path.as_bytes()).map(|rule| rule.is_cached)
    };
    assert_eq!(
        ["/f.b", "/f.c", "/x.a", "/y.a", "/f.d"].map(is_cached),
        [Some(true), Some(true), None, None, None]
    );
}

#[test]
fn mistakes_name_their_line() {
    for (text, expected) in [
        ("\nFILE.include={a}", "line 2: unknown directive \"FILE\"; did you mean FILES?"),
        ("\r\n\r\nFILES.include={a\nLAYERS.use={trc}", "line 3: the \"{\" is not closed"),
        ("FILES.include={a}\n.exclud={b}", "line 2: unknown setting of FILES"),
        ("FILES.include=\n\n", "line 1: expected a value in braces"),
        ("\ntrc.detail=3", "line 2: trc.detail: \"3\" is not a whole number from 0 to 2"),
        ("trc.detail=1\ntrc.detail=2", "line 2: trc.detail: line 1 has another value"),
        ("LAYERS.use={psx,cache}", "line 1: LAYERS.use: the order"),
        ("LAYERS.use={trc}\nFILES.include={a}", "line 2: FILES must come before"),
        ("\ncache.size={1GiB}", "line 2: no FILES have cache"),
        ("LAYERS.use={cache}\ncache.size={1MiB}", "line 2: cache.size must hold"),
        ("FILES.include={*.a}\nLAYERS.use={proxy}", "line 2: the layer proxy needs proxy.host"),
        ("LAYERS.use={proxy}\nproxy.host={n}", "line 2: the layer proxy needs proxy.directory"),
        ("proxy.host={-oProxyCommand}", "line 1: proxy.host: \"-oProxyCommand\" is not a name"),
        ("FILES.include={*.{a,b}}", "line 1: braces cannot be nested"),
        ("FILES.include={/s/${USER}/**}", "line 1: variables are not expanded"),
        ("FILES.include={*.dat // data\n}", "line 1: a comment starts with #"),
        ("\nFILES.include={\"it’s\":“a”}", "line 2: typographic quotes do not quote"),
        ("FILES.include={a”}", "line 1: typographic quotes do not quote"),
        ("ilz.name={out}", "line 1: ilz.name: unknown variable \"out\""),
        ("FILES.include={~/a}", "line 1: FILES.include: \"~/a\" is no pattern"),
    ] {
        let found = parse(text).unwrap_err().to_string();
        assert!(found.starts_with(expected), "{found}");
    }
}

#[test]
fn run_survives_the_environment() {
    let links = vec![("/s/".into(), "/lustre/s".into())];
    let text = "FILES.include={/s/**}\n# a, b; $(c) 100%".to_owned();
    let run = Run {
        directory: "/a b,c".into(),
        flavor: Some(Flavor::Ompi),
        text,
        links,
        ..Run::default()
    };
    assert!(
        run.encode().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"%,/._-".contains(&byte))
    );
    assert_eq!(Run::decode(run.encode().as_bytes()).unwrap(), run);
    assert!(run.icf().unwrap().sections[0].rule(b"/lustre/s/file").is_some());
}

#[test]
fn fuzz_icf() {
    let run = |bytes: &[u8]| {
        let _ = Run::decode(bytes).map(|run| run.icf());
        let parsed = parse(&String::from_utf8_lossy(bytes));
        parsed
            .inspect(|icf| _ = icf.section(&[bytes]).map(|section| section.rule(b"/tmp/a.dat")))
            .is_ok()
    };
    let seeds = [
        ("good-programs", PROGRAMS),
        ("good-files", FILES),
        ("good-layers", LAYERS),
        ("bad-brace", "FILES.include={[a-z]"),
    ];
    bb_fuzz::Target {
        name: "icf",
        crate_dir: env!("CARGO_MANIFEST_DIR"),
        seeds: seeds.map(|(name, text)| (name, text.into())).into(),
        repair: None,
        memory_bytes_max: (64 << 10, 300),
        run: &run,
    }
    .check();
}

//! `ime-stage-in.sh` and `ime-stage-out.sh`.

use super::{ALICE, Site};

/// Runs each script in a new directory of the backing file system. `dirty` writes files through the
/// buffer, and `left` lists the directory.
struct Directory<'a>(&'a Site, &'a str);

impl Directory<'_> {
    fn script(&self, script: &str) -> String {
        let name = self.1;
        format!(
            r#"mkdir -p $SCRATCH/{name}; cd $SCRATCH/{name}
               dirty() {{ for name; do mkdir -p "./$(dirname -- "$name")"; echo x | bbctl cp - "bb:/{name}/$name"; done; }}
               left() {{ find . -mindepth 1 -printf '%P\n' | sort | xargs; }}
               {script}"#
        )
    }

    #[track_caller]
    fn prints(&self, script: &str, expected: &str) {
        self.0.prints(&self.script(script), expected);
    }

    #[track_caller]
    fn reports(&self, script: &str, status: i32, message: &str) {
        self.0.fails(&self.script(script), status, message);
    }
}

/// The policy and the options of section 5 of the IME Developer Guide.
pub fn keywords_and_options(site: &Site) {
    let here = Directory(site, "guide");
    here.prints(
        r"mkdir dir_input; echo x | tee file1 file2 dir_input/a >/dev/null; dirty file{3..9}
          printf '%s\r\n' 'IN file1 file2 dir_input' 'SYNC file3' 'purge file4 file5' \
              'RETAIN file6' 'DISCARD file7 file8 file9' >$OUTSIDE/policy
          ime-stage-in.sh --policy-file $OUTSIDE/policy; counts file{1,2,3} dir_input/a
          ime-stage-out.sh -f $OUTSIDE/policy; counts file{3..6}; cat file{3..6}; left",
        "0 2 0 0 2 0 2 0 0 0 2 0\n0 2 0 0 0 0 0 0 0 2 0 0\nx\nx\nx\n\
         dir_input dir_input/a file1 file2 file3 file4 file5 file6\n",
    );
    here.reports("ime-stage-out.sh -f $OUTSIDE/policy", 0, "policy:5: DISCARD 'file7': No such");

    let here = Directory(site, "options");
    here.prints(
        "dirty a b c d/e f g h; ime-stage-out.sh a -s b --PURGE c d -d f -d g; counts a b c d/e h
         ime-stage-in.sh -v d; ime-stage-out.sh --check -d h; cd /
         sh $OUTSIDE/ime-stage-out.sh --verbose -C ime://options --DISCARD d h",
        "0 2 0 0 2 0 0 0 0 0 0 0 2 0 0\nprestage 'd/e': done, 2 bytes\n\
         discard 'ime://options/d/e': done\ndiscard 'ime://options/d': done\ndiscard 'ime://options/h': done\n",
    );
    // A directory takes longer to remove than a file, but the report keeps its order.
    here.prints(
        "mkdir n{10..38..2}; dirty n{11..39..2}
         ime-stage-out.sh -v -d n{10..39} | tr -dc '0-9\n' | diff - <(seq 10 39)",
        "",
    );
    here.reports("ime-stage-in.sh --config-file absent.conf a", 1, "absent.conf");
    here.reports("ime-stage-in.sh absent c", 1, "IN 'absent': No such file");
    // The policy exists only in the buffer.
    here.prints(
        "echo DISCARD a | bbctl cp - bb:policy; ime-stage-out.sh -f policy; counts c; left",
        "0 2 0\nb c policy\n",
    );
}

pub fn names_are_literal(site: &Site) {
    let here = Directory(site, "literal");
    here.prints(
        r#"touch -- -r '*' 'a b' '$(touch${IFS}run)' -s a b
           echo 'DISCARD -r * "a b" $(touch${IFS}run)' >$OUTSIDE/literal
           ime-stage-out.sh -f $OUTSIDE/literal --DISCARD=-s; left"#,
        "a b\n",
    );
    here.reports("ime-stage-out.sh -f - <$OUTSIDE/literal", 0, "wildcards are not expanded");
    here.prints("left", "a b\n");
}

pub fn mistakes_prevent_everything(site: &Site) {
    let here = Directory(site, "mistakes");
    here.prints("dirty a b", "");
    let policy =
        r"printf 'SYNC a\nDISCARD b\nSNYC c\n\nPURGE /etc/hosts\n' | ime-stage-out.sh -f -";
    here.reports(policy, 2, "-:3: unknown keyword 'SNYC'");
    here.reports(policy, 2, "-:5: invalid path '/etc/hosts'");
    for (arguments, message) in [
        ("--dry-run", "unknown option"),
        ("-f absent", "cannot read 'absent'"),
        ("-f /dev/zero", "at most 64 MiB"),
        ("-d .", "the last component is '.'"),
        ("-d $SCRATCH/", "the root of the buffer"),
        ("-C . -d ''", "the path is empty"),
        ("--job-script <(echo '#BB_LUA DISCARD %a')", "SLURM_ARRAY_TASK_ID is not set"),
    ] {
        here.reports(&format!("ime-stage-out.sh a -d b {arguments}"), 2, message);
    }
    here.reports("ime-stage-in.sh", 2, "a name or a policy file is required");
    here.prints("counts a b", "2 0 0 2 0 0\n");
}

pub fn remarks_and_misspelt_keywords_discard_nothing(site: &Site) {
    let here = Directory(site, "remarks");
    here.prints("dirty log old res tmp", "");
    let stage = |names: &str| {
        format!("cat >job.ime <<'E'\nDISCARD old\nDISCARD {names}\nSYNC log\nE\n")
            + "ime-stage-out.sh -f job.ime"
    };
    for (names, status, message) in [
        ("tmp SYNK res", 2, "'SYNK' resembles the keyword SYNC"),
        ("tmp but keep res", 2, "'but' seems to start a remark"),
        ("tmp synk res", 1, "'synk' is not a file"),
        ("tmp and leave res", 1, "'and' is not a file"),
        ("tmp res stays", 1, "'stays' is not a file"),
        ("tmp w/o res", 1, "'w/o' is not a file"),
        ("tmp don't touch Bob's res", 1, "'dont touch Bobs' is not a file"),
        ("res if empty", 1, "'if' is not a file"),
        ("res --exclude=res/a.log", 1, "'--exclude=res/a.log' is not a file"),
        ("res !res/a.log", 1, "'!res/a.log' is not a file"),
        ("tmp STAGE_OUT res", 1, "'STAGE_OUT' is not a file"),
        ("everything besides res", 1, "'everything' is not a file"),
    ] {
        here.reports(&stage(names), status, &format!("job.ime:2: {message}"));
    }
    here.prints("counts log; left", "0 2 0\njob.ime log old res tmp\n");
    // A job may fail before it has written all its files, and a stage-out may be repeated.
    for names in ["tmp core", "'core' file7 a.out res", "tmp res"] {
        here.reports(&stage(names), 0, "No such file");
    }
    here.prints("left", "job.ime log\n");

    let check = "echo '#BB_LAU IN x' >job; ime-stage-out.sh --check --job-script job";
    here.reports(check, 0, "job:1: the line is ignored; a directive starts with #BB_LUA");
}

pub fn purge_keeps_data_whose_sync_failed(site: &Site) {
    let here = Directory(site, "conflict");
    here.prints("dirty a b; echo changed directly >a", "");
    here.reports("ime-stage-out.sh -p .", 1, "cannot sync './a'");
    here.prints("counts a b; cat b", "2 0 0 0 0 0\nx\n");
}

pub fn discard_spares_what_other_keywords_reach(site: &Site) {
    Directory(site, "nested").prints(
        "dirty out/a out/tmp/b tmp/c tmp/d/e tmp/d/f tmp/g both
         echo RETAIN tmp/g | ime-stage-out.sh -f - -s out tmp/d/e -d out/tmp tmp both -p both
         left; counts out/a tmp/d/e tmp/g both",
        "both out out/a tmp tmp/d tmp/d/e tmp/g\n0 2 0 0 2 0 2 0 0 0 0 0\n",
    );
    Directory(site, "links").prints(
        "dirty tmp/{a,b,c,d} other/e; mkdir out
         ln -s a tmp/hop; ln -s tmp/hop latest; ln -s $PWD/tmp/b out/b; ln -s tmp alias
         ln -s ../other tmp/away; ln -s other gone; ln -s loop out/loop; ln -s /etc out/etc
         ime-stage-out.sh -s latest out alias/c -d tmp gone/; left; cat tmp/{a,b,c}",
        "alias latest other other/e out out/b out/etc out/loop tmp tmp/a tmp/b tmp/c tmp/hop\n\
         x\nx\nx\n",
    );
    let here = Directory(site, "misspelt");
    here.prints("dirty work/result tmp/a", "");
    for name in ["work/reslt", "wrk/result", "'*/result'"] {
        here.reports(&format!("ime-stage-out.sh -s {name} -d work tmp"), 1, "nothing is discarded");
    }
    here.prints("left", "tmp tmp/a work work/result\n");
    let retain = "echo RETAIN work/reslt | ime-stage-out.sh -f - -d work tmp";
    here.reports(retain, 0, "'work' is not discarded");
    here.prints("left", "work work/result\n");
}

pub fn rights_are_the_callers(site: &Site) {
    let here = Directory(site, "rights");
    here.prints("mkdir -m 777 tmp tmp/a; mkdir -m 700 closed; (umask 077; echo x >private)", "");
    site.as_user(ALICE, || here.reports("ime-stage-in private", 1, "Permission denied"));
    site.as_user(ALICE, || here.reports("ime-stage-out -d private", 1, "Permission denied"));
    site.as_user(ALICE, || {
        here.reports("ime-stage-out -s closed -d tmp/a", 1, "nothing is discarded");
    });
    here.prints("counts private; left", "0 0 0\nclosed private tmp tmp/a\n");
}

/// The servers cannot follow a link whose text has the buffer's mount point.
pub fn links_into_the_mount(site: &Site) {
    site.prints(
        "mkdir -p $CSCRATCH/staged/tmp; cd $CSCRATCH/staged; echo x | tee tmp/{a,b} >/dev/null
         ln -s $PWD/tmp/a latest; unset BB_SERVERS
         ime-stage-out.sh -p latest -d tmp; cat $SCRATCH/staged/tmp/*",
        "x\n",
    );
}

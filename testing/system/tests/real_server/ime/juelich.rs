//! The section "Using CSCRATCH" of the Jülich user page, with a smaller file.

use super::Site;

pub fn follow_the_page(site: &Site) {
    site.prints(
        "mkdir $SCRATCH/example; head -c 8388608 /dev/urandom >$SCRATCH/example/input.data",
        "",
    );

    site.prints("stat -c %s $CSCRATCH/example/input.data", "8388608\n");
    site.prints(
        "ime-ctl --frag-stat $CSCRATCH/example/input.data",
        "   File: `$CSCRATCH/example/input.data'
         Number of bytes:
  Dirty: 0
  Clean: 0
Syncing: 0
Data on Slices:
",
    );

    site.prints("ime-ctl --prestage $CSCRATCH/example/input.data", "");
    site.soon_prints(
        "ime-ctl --frag-stat $CSCRATCH/example/input.data",
        "   File: `$CSCRATCH/example/input.data'
         Number of bytes:
  Dirty: 0
  Clean: 8388608
Syncing: 0
Data on Slices:  0
",
    );

    site.prints("cat $CSCRATCH/example/input.data > $CSCRATCH/example/result.data", "");
    let frag_stat = "ime-ctl --frag-stat $CSCRATCH/example/result.data";
    let state = |dirty, clean, slices| {
        format!(
            "   File: `$CSCRATCH/example/result.data'\n         Number of bytes:\n  Dirty: {dirty}\n  \
             Clean: {clean}\nSyncing: 0\nData on Slices:{slices}\n"
        )
    };
    site.prints(frag_stat, &state(8_388_608, 0, "  0"));
    site.prints("stat -c %s {$CSCRATCH,$SCRATCH}/example/result.data", "8388608\n0\n");

    site.prints("ime-ctl --sync $CSCRATCH/example/result.data", "");
    site.soon_prints(frag_stat, &state(0, 8_388_608, "  0"));
    site.prints("cmp $SCRATCH/example/{input,result}.data", "");

    site.prints("ime-ctl --purge $CSCRATCH/example/result.data", "");
    site.soon_prints(frag_stat, &state(0, 0, ""));
    site.prints("cmp $SCRATCH/example/input.data $CSCRATCH/example/result.data", "");

    site.prints(
        "ime-ctl --frag-stat --short --human --recursive $CSCRATCH/example",
        "0 B\t8.00 MiB\t0 B\t$CSCRATCH/example/input.data\n\
         0 B\t0 B\t0 B\t$CSCRATCH/example/result.data\n",
    );
}

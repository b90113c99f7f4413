use bb_runtime::Executor;

use super::*;

fn report(number: u64, uid: u32, job: &str) -> UsageDelta {
    let account = Account { uid, job: job.to_owned(), step: None, host: "claimed".to_owned() };
    let usage = Usage { written_bytes: 10, ..Usage::default() };
    UsageDelta { number, rows: vec![Row { account, usage }], timings: Vec::new() }
}

/// The user, the host, and the bytes written, of each row.
fn rows(table: &RefCell<Table>) -> Vec<(u32, String, u64)> {
    let (table, all) = (table.borrow(), AccountingQuery::default());
    let rows = table.select(Selection { query: &all, uid: None, keep_from: Millis::MIN, now: 0 });
    rows.map(|Row { account: of, usage }| (of.uid, of.host, usage.written_bytes)).collect()
}

fn ledger(rt: Rt) -> Ledger {
    let (node, incarnation, map, tick) = Default::default();
    let shared = Shared::new(&rt, node, "server".into(), incarnation, map, tick);
    Ledger::new(rt, Rc::new(shared), 0)
}

fn session(owner: Option<u32>) -> SessionOpen {
    SessionOpen { host: "n1".to_owned(), owner, ..SessionOpen::default() }
}

#[test]
fn a_repeated_report_counts_once() {
    let executor = Executor::simulated(1);
    let ledger = ledger(executor.rt());
    ledger.count(SessionId(1), &session(None), report(1, 7, "j"));
    ledger.count(SessionId(1), &session(None), report(1, 7, "j"));
    ledger.count(SessionId(1), &session(None), report(2, 7, ""));
    ledger.count(SessionId(2), &session(None), report(1, 7, "j"));
    assert_eq!(rows(&ledger.hosts), [(7, "n1".to_owned(), 30)]);
}

#[test]
fn only_root_can_charge_another_user() {
    let executor = Executor::simulated(1);
    let ledger = ledger(executor.rt());
    let charged = |owner: u32, job: &str| {
        let mut rows =
            ledger.count(SessionId(owner.into()), &session(Some(owner)), report(1, 7, job));
        rows.pop().map(|row| (row.account.uid, row.account.job))
    };
    assert_eq!(charged(0, "j"), Some((7, "j".to_owned())));
    assert_eq!(charged(8, &"j".repeat(999)), Some((8, "j".repeat(JOB_BYTES_MAX))));
}

#[test]
fn merged_pages_add_up_every_row() {
    let page_of = |shard: u32, after: u32| {
        let uids = (after + 1..=3_000).filter(|uid| uid % shard == 0);
        let mut all = uids.flat_map(|uid| report(1, uid, "j").rows);
        let rows = all.by_ref().take(PAGE_ROWS).collect();
        AccountingReply { rows, more: all.next().is_some(), ..AccountingReply::default() }
    };
    let (mut after, mut more, mut bytes) = (0, true, 0);
    while more {
        let page = merge((1..=3).map(|shard| page_of(shard, after)).collect());
        bytes += page.rows.iter().map(|row| row.usage.written_bytes).sum::<u64>();
        (after, more) = (page.rows.last().unwrap().account.uid, page.more);
    }
    assert_eq!(bytes, 10 * (3_000 + 1_500 + 1_000));
}

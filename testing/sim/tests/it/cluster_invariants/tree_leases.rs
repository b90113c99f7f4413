//! The servers' side of invariant 21 (cached trees). A minimal holder speaks the protocol, so that
//! the tests control when it acknowledges.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, Place};
#[cfg(feature = "mutants")]
use bb_mutants::Mutant;
use bb_proto::lease::{
    Answer, LEASE, Query, Question, RecallLog, Watch, WatchReply, owner_of, partition_of_name,
};
use bb_proto::meta::{Credentials, SignedHandle, decode, encode};
use bb_proto::{Fid, Kind, PartitionId, ServiceClass};
use bb_runtime::Instant;
use bb_server::context::Context;
use bb_sim::bfs::BfsFaults;
use bb_sim::world::World;
use bb_transport::{CallError, CallReply, Outgoing};
use futures_util::future::{join, join_all};

use super::{FAILOVER_TIME, FLAGS, bytes_of, client, in_cluster, kill_and_keep_down, primary};

const SECOND: Duration = Duration::from_secs(1);
const CONTENTS: Option<Question> = Some(Question::Contents(()));

struct Holder {
    /// A server other than the owner sends the requests.
    ctx: Context,
    tree: u64,
    log: RefCell<RecallLog>,
    until: Cell<Instant>,
    is_paused: Cell<bool>,
    uid: Cell<u32>,
}

impl Holder {
    async fn call(
        &self,
        kind: Kind,
        to: PartitionId,
        body: Vec<u8>,
    ) -> Result<CallReply, CallError> {
        let Context { rt, caller, shared, pool, .. } = &self.ctx;
        let mut request = Outgoing::new(kind, ServiceClass::Client, SECOND * 10, body);
        if kind == Kind::TreeQuery {
            request.sink = Some(pool.alloc(1 << 20).await);
        }
        shared.call_primary(rt, &**caller, to, request).await
    }

    async fn watch(self: Rc<Self>) {
        loop {
            let (sent_at, version) = (self.ctx.rt.now(), self.log.borrow().version());
            let watch = Watch { tree: self.tree, holder: 1, version, wait: true, release: false };
            let reply = self.call(Kind::TreeWatch, owner_of(self.tree, 8), encode(&watch)).await;
            while self.is_paused.get() {
                self.ctx.rt.sleep(SECOND / 10).await;
            }
            let Ok(reply) = reply else {
                self.ctx.rt.sleep(SECOND / 10).await;
                continue;
            };
            let WatchReply { recalls, lease_ms } = decode(&reply.body).expect("valid");
            self.log.borrow_mut().apply(&recalls);
            self.until.set(self.until.get().max(sent_at + Duration::from_millis(lease_ms.into())));
        }
    }

    fn has_lease(&self) -> bool {
        self.ctx.rt.now() < self.until.get()
    }

    fn may_use(&self, answer: &Answer) -> bool {
        let is_current = self.log.borrow().is_current(answer.version, &answer.keys);
        self.has_lease() && !answer.keys.is_empty() && is_current
    }

    async fn ask_in(
        &self,
        directory: Option<SignedHandle>,
        name: &str,
        question: Option<Question>,
    ) -> (Answer, Vec<u8>) {
        let fid = directory.as_ref().map_or(Fid(0), |handle| handle.fid.into());
        let (uid, version) = (self.uid.get(), self.log.borrow().version());
        let credentials = Credentials { uid, gid: uid, ..Credentials::default() };
        let (tree, to) = (self.tree, partition_of_name(fid, name.as_bytes(), 8));
        let query = Query {
            holder: 0,
            tree,
            version,
            credentials,
            directory,
            name: name.into(),
            session: 1,
            question,
            ..Query::default()
        };
        let reply = self.call(Kind::TreeQuery, to, encode(&query)).await.expect("answered");
        (decode(&reply.body).expect("valid"), reply.payload.expect("a sink").to_vec())
    }

    /// Walks a path. With a slash at its end, the question is about the directory itself.
    async fn ask(&self, path: &str, question: Option<Question>) -> (Answer, Vec<u8>) {
        let (mut directory, (parents, name)) = (None, path.rsplit_once('/').expect("absolute"));
        for parent in parents.split('/').skip(1) {
            directory =
                Some(self.ask_in(directory, parent, None).await.0.entry.expect(path).handle);
        }
        self.ask_in(directory, name, question).await
    }

    /// Returns an answer that must be cacheable, once the preceding holds have ended.
    async fn cached(&self, path: &str, question: Option<Question>) -> Answer {
        self.ctx.rt.sleep(SECOND / 5).await;
        let (answer, _) = self.ask(path, question).await;
        assert!(self.may_use(&answer), "{path}: {answer:?}");
        answer
    }

    /// Checks that `change` recalls an answer, from the holder and from the servers.
    async fn sees<T>(
        &self,
        path: &str,
        question: Option<Question>,
        change: impl Future<Output = bb_client::Result<T>>,
    ) {
        let old = self.cached(path, question.clone()).await;
        change.await.expect(path);
        assert!(self.has_lease() && !self.may_use(&old), "{path} was not recalled");
        let (new, _) = self.ask(path, question).await;
        assert_ne!(Answer { version: old.version, keys: old.keys.clone(), ..new }, old, "{path}");
    }
}

async fn put(client: &Client, path: &[u8], bytes: &[u8]) -> bb_client::Result<()> {
    let file = client.open(path, FLAGS, 0o644).await?;
    file.pwrite(bytes, 0).await?;
    file.close().await
}

/// Runs a test with the tree /a/t. Its file `linked` is also /outside.
fn in_tree<T>(test: impl AsyncFnOnce(&World, &Client, &Holder) -> T) -> T {
    in_cluster(4, async |world| {
        let client = client(&world).await.client.clone();
        for path in ["/a", "/a/t", "/a/t/d"] {
            client.mkdir(path.as_bytes(), 0o755).await.expect("mkdir");
        }
        for path in ["/a/t/f", "/a/t/linked"] {
            put(&client, path.as_bytes(), b"old").await.expect("written");
        }
        client.link(Place::Path(b"/a/t/linked"), Place::Path(b"/outside")).await.expect("link");
        // Let the directories' ctimes settle.
        world.rt.sleep(SECOND * 4).await;
        let tree = client.cache_tree(b"/a/t").await.expect("cached").id;
        let owner = primary(&world, owner_of(tree, 8));
        let other = world.machines.iter().find(|machine| machine.address != owner.address);
        let ctx = other.and_then(|machine| machine.node()).expect("it runs").context().clone();
        let (log, until, is_paused, uid) = Default::default();
        let holder = Rc::new(Holder { ctx, tree, log, until, is_paused, uid });
        holder.ctx.rt.spawn(holder.clone().watch());
        world.rt.sleep(SECOND).await;
        test(&world, &client, &holder).await
    })
}

#[test]
fn invariant_21_every_kind_of_change_recalls_its_answers() {
    in_tree(async |_, client, holder| {
        let (f, list) = (b"/a/t/f", || Some(Question::List(Vec::new())));
        let unrelated = holder.cached("/a/t/unrelated", None).await;
        holder.sees("/a/t/new", None, put(client, b"/a/t/new", b"1")).await;
        holder.sees("/a/t/", list(), client.mkdir(b"/a/t/e", 0o755)).await;
        holder.sees("/a/t/d", None, client.mkdir(b"/a/t/d/e", 0o755)).await;
        holder.sees("/a/t/e", None, client.rmdir(b"/a/t/e")).await;
        holder.sees("/a/t/new", None, client.rename(b"/a/t/new", b"/a/t/d/x", 0)).await;
        holder.sees("/a/t/y", None, client.rename(b"/a/t/d/x", b"/a/t/y", 0)).await;
        holder.sees("/a/t/y", None, client.unlink(b"/a/t/y")).await;
        holder.sees("/a/t/f", None, client.utimens(f, None, Some(0))).await;
        holder.sees("/a/t/f", CONTENTS, put(client, f, b"new")).await;
        holder.sees("/a/t/f", CONTENTS, client.truncate(f, 1)).await;
        holder.sees("/a/t/f", None, client.open(f, libc::O_TRUNC, 0)).await;
        let handle = client.lookup(Place::Path(f)).await.unwrap().handle;
        let file = Place::Handle(&handle);
        holder.sees("/a/t/f", None, client.set_xattr(file, b"user.a", b"1", 0)).await;
        holder.sees("/a/t/f", None, client.link(file, Place::Path(b"/a/t/d/f"))).await;
        holder.sees("/a/t/linked", CONTENTS, put(client, b"/outside", b"new")).await;
        holder.sees("/a/t/linked", None, client.unlink(b"/outside")).await;
        client.symlink(b"a/t", Place::Path(b"/way")).await.unwrap();
        holder.sees("/a/t/linked", None, client.chmod(b"/way/linked", 0o600)).await;
        holder.sees("/a/t/s", None, client.symlink(b"target", Place::Path(b"/way/s"))).await;
        holder.sees("/a", None, client.chmod(b"/a", 0o711)).await;
        assert!(holder.may_use(&unrelated));
        assert_eq!(holder.cached("/a/t/s", None).await.link, b"target");
        holder.sees("/a/t/target", None, put(client, b"/a/t/s", b"1")).await;

        let writer = client.open(f, FLAGS, 0).await.unwrap();
        holder.ctx.rt.sleep(SECOND).await;
        assert!(!holder.may_use(&holder.ask("/a/t/f", None).await.0));
        writer.pwrite(b"unsynced", 0).await.unwrap();
        writer.close().await.unwrap();
        assert_eq!(holder.cached("/a/t/f", None).await.entry.unwrap().attributes.size, 8);
    });
}

#[test]
fn invariant_21_servers_cache_contents_and_verdicts_for_each_user() {
    in_tree(async |world, client, holder| {
        let mut expected = bytes_of(1 << 20, 1);
        world.bfs.external_write(b"/a/t/mixed", &expected).unwrap();
        world.bfs.external_write(b"/a/t/large", &bytes_of((1 << 20) + 1, 1)).unwrap();
        expected[..40_000].fill(9);
        put(client, b"/a/t/mixed", &expected[..40_000]).await.unwrap();
        holder.cached("/a/t/mixed", CONTENTS).await;
        holder.cached("/a/t/missing", None).await;
        world.bfs.set_mounted(false);
        assert!(holder.ask("/a/t/mixed", CONTENTS).await.1 == expected);
        assert_eq!(holder.ask("/a/t/missing", None).await.0.errno, libc::ENOENT);
        world.bfs.set_mounted(true);
        let largest = bytes_of(1 << 20, 2);
        put(client, b"/a/t/largest", &largest).await.unwrap();
        world.rt.sleep(SECOND).await;
        assert!(holder.ask("/a/t/largest", CONTENTS).await.1 == largest);
        assert!(holder.ask("/a/t/large", CONTENTS).await.0.is_declined);
        assert!(holder.ask("/outside", None).await.0.is_declined);
        client.mkdir(b"/a/beside", 0o755).await.unwrap();
        let beside = client.lookup(Place::Path(b"/a/beside")).await.unwrap().handle.to_bytes();
        assert!(holder.ask_in(decode(&beside).ok(), "x", None).await.0.is_declined);

        holder.uid.set(4_711);
        holder.sees("/a/t/f", CONTENTS, client.chmod(b"/a/t/f", 0o600)).await;
        holder.sees("/a/t/d/x", None, client.chmod(b"/a/t/d", 0o700)).await;
        for (uid, errno, contents) in [(0, 0, "old"), (4_711, libc::EACCES, "")] {
            holder.uid.set(uid);
            assert_eq!(holder.cached("/a/t/f", Some(Question::Access(4))).await.errno, errno);
            let (answer, bytes) = holder.ask("/a/t/f", CONTENTS).await;
            assert_eq!((answer.errno, bytes), (errno, contents.into()));
        }
    });
}

#[test]
fn invariant_21_change_outlasts_the_lease_of_a_paused_holder() {
    in_tree(async |world, client, holder| {
        let kept = holder.cached("/a/t/linked", None).await;
        let (recalled, began) = (holder.cached("/a/t/f", None).await, world.rt.now());
        holder.is_paused.set(true);
        client.chmod(b"/a/t/f", 0o600).await.unwrap();
        assert!(!holder.has_lease());
        client.unlink(b"/a/t/f").await.unwrap();
        assert!(world.rt.now() < began + LEASE + SECOND / 2);
        holder.is_paused.set(false);
        world.rt.sleep(SECOND * 2).await;
        assert!(holder.may_use(&kept) && !holder.may_use(&recalled));

        // A handover is much faster than a lease.
        holder.is_paused.set(true);
        let owner = primary(world, owner_of(holder.tree, 8));
        owner.auto_restart.set(false);
        owner.stop(FAILOVER_TIME).await;
        kill_and_keep_down(&owner);
        assert!(holder.has_lease());
        client.chmod(b"/a/t/linked", 0o600).await.unwrap();
        assert!(!holder.has_lease());
        holder.is_paused.set(false);
        world.rt.sleep(SECOND * 4).await;
        assert!(holder.has_lease() && !holder.may_use(&kept));
        let (answer, _) = holder.ask("/a/t/linked", None).await;
        assert_eq!(answer.entry.unwrap().attributes.mode & 0o777, 0o600);
    });
}

#[test]
fn direct_changes_in_a_tree_show_after_a_check_or_a_refresh() {
    in_tree(async |world, client, holder| {
        let wait = async |seconds| {
            world.rt.sleep(SECOND * seconds).await;
            Ok(())
        };
        let kept = holder.cached("/a/t/f", None).await;
        holder.cached("/a/t/d/x", None).await;
        world.bfs.external_write(b"/a/t/d/x", b"1").unwrap();
        holder.sees("/a/t/d/x", None, wait(31)).await;
        assert!(holder.may_use(&kept));
        holder.cached("/a/t/d/x", CONTENTS).await;
        world.bfs.external_write(b"/a/t/d/x", b"22").unwrap();
        holder.sees("/a/t/d/x", CONTENTS, client.refresh_tree(b"/a/t")).await;

        let (direct, root) = (&holder.ctx.bfs, Credentials::default());
        let answer = holder.cached("/a/t/f", None).await;
        direct.rename(&root, b"/a", b"/b", 0).await.unwrap();
        wait(2).await.unwrap();
        assert!(!holder.may_use(&answer) && holder.ask("/a", None).await.0.is_declined);
        direct.rename(&root, b"/b", b"/a", 0).await.unwrap();
        wait(4).await.unwrap();
        let answer = holder.cached("/a/t/f", None).await;
        client.end_tree(b"/a/t").await.unwrap();
        assert!(!holder.may_use(&answer) && holder.ask("/a", None).await.0.is_declined);
    });
}

#[test]
fn invariant_21_answer_that_races_with_a_change_is_not_kept() {
    let keeps_stale_answer = || {
        in_tree(async |world, client, holder| {
            let root = holder.cached("/a/t", None).await.entry.map(|entry| entry.handle);
            world.bfs.set_faults(BfsFaults { latency_max: SECOND / 10, ..BfsFaults::default() });
            for mode in 0o600..0o640 {
                let ask = async {
                    world.sleep_up_to(SECOND / 4).await;
                    holder.ask_in(root.clone(), "f", None).await.0
                };
                let (answer, changed) = join(ask, client.chmod(b"/a/t/f", mode)).await;
                changed.unwrap();
                if holder.may_use(&answer) && answer.entry.unwrap().attributes.mode & 0o777 != mode
                {
                    return true;
                }
            }
            false
        })
    };
    assert!(!keeps_stale_answer());
    #[cfg(feature = "mutants")]
    for mutant in [Mutant::LoseRecall, Mutant::LateGrant] {
        let _injection = mutant.inject();
        assert!(keeps_stale_answer(), "{mutant:?}");
    }
}

#[test]
fn invariant_8_renames_that_wait_for_a_recall_keep_the_open_files_that_they_replace() {
    in_tree(async |world, client, holder| {
        for target in [&b"/a/t/f"[..], b"/a/t/new"] {
            let (names, mut files) = ([b"/a/t/1", b"/a/t/2", b"/a/t/3"], Vec::new());
            for name in names {
                world.bfs.external_write(name, name).unwrap();
                files.push(client.open(name, libc::O_RDWR, 0).await.unwrap());
            }
            holder.is_paused.set(true);
            let renamed = join_all(names.map(|name| client.rename(name, target, 0))).await;
            assert!(renamed.iter().all(Result::is_ok), "{renamed:?}");
            holder.is_paused.set(false);
            for (file, name) in files.iter().zip(names) {
                let mut bytes = [0; 6];
                file.pread(&mut bytes, 0).await.unwrap();
                assert_eq!(&bytes, name);
            }
            world.rt.sleep(SECOND).await;
        }
    });
}

#[test]
fn link_that_loses_its_directory_does_not_claim_a_later_link() {
    in_tree(async |world, client, holder| {
        client.mkdir(b"/d", 0o755).await.unwrap();
        holder.cached("/a/t/linked", None).await;
        holder.is_paused.set(true);
        let replace = async {
            world.rt.sleep(SECOND / 2).await;
            client.rmdir(b"/d").await.unwrap();
            client.mkdir(b"/d", 0o755).await.unwrap();
            world.bfs.external_link(b"/outside", b"/d/f").unwrap();
            holder.is_paused.set(false);
        };
        let link = client.link(Place::Path(b"/outside"), Place::Path(b"/d/f"));
        let errno = join(link, replace).await.0.err().map(|error| error.errno());
        assert!(matches!(errno, Some(libc::EEXIST | libc::ENOENT)), "{errno:?}");
    });
}

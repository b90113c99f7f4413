//! Behaviour that only the epoll driver has. `uring/tests.rs` has the tests of both drivers.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use super::*;
use crate::private_fd::tests::take_number;
use crate::uring::tests::scratch_file;
use crate::uring::{Backend, IoDriver, Receive, SendBuffer, Uring, UringOptions, executor};
use crate::{BufPool, Executor};

const LIMIT: Duration = Duration::from_secs(10);

fn epoll() -> (Executor, Uring, Rc<Poller>) {
    epoll_with(&UringOptions::for_library())
}

fn epoll_with(options: &UringOptions) -> (Executor, Uring, Rc<Poller>) {
    let options = UringOptions { driver: IoDriver::Epoll, ..*options };
    let (executor, uring) = executor(&options).expect("epoll");
    let Backend::Epoll(poller) = uring.backend.clone() else { panic!("not epoll") };
    (executor, uring, poller)
}

#[test]
fn end_of_stream_that_arrives_with_the_last_data_is_seen() {
    let (executor, uring, _) = epoll();
    let rt = executor.rt();
    let (near, mut far) = UnixStream::pair().expect("sockets");
    let near = uring.adopt(near.into());
    executor.block_on(async {
        let receive = || uring.recv_bytes(&near, vec![0; 8], 0..8, Receive::WhenReady);
        let first = rt.spawn(receive());
        rt.yield_now().await;
        far.write_all(b"abc").expect("open");
        far.shutdown(std::net::Shutdown::Write).expect("open");
        assert_eq!(first.await.expect("runs").0.expect("receives"), 3);
        assert_eq!(rt.timeout(LIMIT, receive()).await.expect("in time").0.expect("ends"), 0);
    });
}

#[test]
fn socket_that_is_always_ready_does_not_starve_other_tasks() {
    let (executor, uring, _) = epoll();
    let (near, mut far) = UnixStream::pair().expect("sockets");
    let near = uring.adopt(near.into());
    far.write_all(&[0; 100]).expect("open");
    let other = executor.rt().spawn(async {});
    executor.block_on(async {
        for _ in 0..100 {
            uring.recv_bytes(&near, vec![0], 0..1, Receive::AtOnce).await.0.expect("receives");
        }
        assert!(other.is_finished());
    });
}

#[test]
fn replaced_socket_fails_its_operations_and_spares_the_new_one() {
    let (executor, uring, _) = epoll();
    let rt = executor.rt();
    let (near, _far) = UnixStream::pair().expect("sockets");
    let near = uring.adopt_private(near.into()).expect("a free number");
    let (theirs, mut peer) = UnixStream::pair().expect("sockets");
    peer.write_all(b"mine").expect("open");
    executor.block_on(async {
        let receiving = rt.spawn(uring.recv_bytes(&near, vec![0; 8], 0..8, Receive::AtOnce));
        rt.yield_now().await;
        let mut theirs = UnixStream::from(take_number(near.as_raw_fd(), &theirs));
        uring.check_descriptors();
        rt.timeout(LIMIT, receiving).await.expect("in time").expect("runs").0.expect_err("lost");
        uring.send(&near, vec![SendBuffer::Bytes(vec![1])]).await.expect_err("lost");
        near.shutdown(std::net::Shutdown::Both).expect_err("lost");
        drop(near);
        theirs.write_all(b"ok").expect("still open");
        assert_eq!(theirs.read(&mut [0; 8]).expect("receives"), 4);
        assert_eq!(peer.read(&mut [0; 8]).expect("receives"), 2);
    });
}

#[test]
fn replaced_instance_and_eventfd_are_created_again() {
    let (executor, uring, poller) = epoll();
    let rt = executor.rt();
    let (near, mut far) = UnixStream::pair().expect("sockets");
    let near = uring.adopt_private(near.into()).expect("a free number");
    let (theirs, mut peer) = UnixStream::pair().expect("sockets");
    executor.block_on(async {
        let receiving = rt.spawn(uring.recv_bytes(&near, vec![0; 8], 0..8, Receive::AtOnce));
        rt.yield_now().await;
        let numbers = [poller.instance().expect("intact"), poller.wakeup.raw_fd()];
        let _theirs = numbers.map(|number| take_number(number, &theirs));
        assert!(poller.wakeup.begin_sleep());
        poller.wakeup.unpark();
        poller.wakeup.end_sleep();
        uring.check_descriptors();
        rt.sleep(Duration::from_millis(1)).await;
        assert!(poller.instance().is_some() && poller.wakeup.is_intact());
        far.write_all(b"abc").expect("open");
        let (received, _) = rt.timeout(LIMIT, receiving).await.expect("in time").expect("runs");
        assert_eq!(received.expect("receives"), 3);
    });
    peer.set_nonblocking(true).expect("a socket");
    peer.read(&mut [0; 8]).expect_err("the wake-up wrote nothing to the program's socket");
}

#[test]
fn hung_file_delays_only_its_own_operations() {
    let (executor, uring, poller) = epoll_with(&UringOptions::for_reactor());
    let rt = executor.rt();
    let (hung, healthy) = (uring.adopt(scratch_file()), uring.adopt(scratch_file()));
    let release = Arc::new(std::sync::Barrier::new(FILE_THREADS_MAX + 1));
    for _ in 0..FILE_THREADS_MAX {
        let release = release.clone();
        drop(poller.on_thread(&hung, (), move |_, _| Ok(release.wait().is_leader())));
    }
    let pool = BufPool::new(2 << 20, false).expect("memory");
    let block = || pool.try_alloc_zeroed(4096).expect("a free buffer");
    let write = rt.spawn(uring.write_at(&hung, 0, block().freeze(), true));
    let read = rt.spawn(uring.read_at(&hung, 0, block(), 0..4096));
    let flush = rt.spawn(uring.fdatasync(&hung));
    drop(hung);
    executor.block_on(async {
        uring.write_at(&healthy, 0, block().freeze(), true).await.expect("writes");
        uring.fdatasync(&healthy).await.expect("flushes");
        rt.sleep(Duration::from_millis(1)).await;
        assert!(!write.is_finished() && !read.is_finished() && !flush.is_finished());
        release.wait();
        assert_eq!(write.await.expect("runs").expect("writes"), 4096);
        read.await.expect("runs").0.expect("reads");
        flush.await.expect("runs").expect("flushes");
    });
}

#[test]
fn connection_that_was_handed_over_does_not_wake_its_first_reactor() {
    let (executor, uring, poller) = epoll_with(&UringOptions::for_reactor());
    let (near, mut far) = UnixStream::pair().expect("sockets");
    let _handed_over = near.try_clone().expect("a descriptor");
    let near = uring.adopt(near.into());
    poller.register(&near).expect("registers");
    assert!(poller.collect(), "the socket is writable");
    drop(near);
    far.write_all(b"abc").expect("open");
    assert!(!poller.collect());
    drop(executor);
}

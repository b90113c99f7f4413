use std::future::Future;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use super::*;
use crate::buf::BufPool;

/// Defines the tests `NAME::io_uring` and `NAME::epoll` for each function `NAME(IoDriver)`.
macro_rules! on_both_drivers {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn io_uring() {
                super::$name($crate::uring::IoDriver::IoUring);
            }

            #[test]
            fn epoll() {
                super::$name($crate::uring::IoDriver::Epoll);
            }
        }
    )*};
}
pub(crate) use on_both_drivers;

on_both_drivers!(
    parts_arrive_in_order_through_a_full_socket,
    a_refused_connection_and_a_closed_peer_are_errors,
    dropped_write_still_completes,
    dropped_accept_closes_its_connection,
    timers_fire_and_other_threads_wake_a_sleeper,
    partial_receive_loses_no_data_when_its_thread_exits,
    requests_outlive_the_thread_that_submitted_them,
    dropping_a_ring_releases_all_buffers,
    write_then_read_with_and_without_registration,
    operations_dropped_at_any_moment_leak_nothing,
);

fn pool() -> BufPool {
    BufPool::new(8 << 20, false).expect("memory")
}

fn reactor() -> (Executor, Uring) {
    executor(&UringOptions::for_reactor()).expect("this kernel has io_uring")
}

pub(super) fn scratch_file() -> OwnedFd {
    // SAFETY: the name is a C string.
    let fd = unsafe { libc::memfd_create(c"ring test".as_ptr(), libc::MFD_CLOEXEC) };
    assert!(fd >= 0);
    // SAFETY: the descriptor is new and has no other owner.
    unsafe { std::os::fd::FromRawFd::from_raw_fd(fd) }
}

fn connected() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback");
    let near = TcpStream::connect(listener.local_addr().expect("bound")).expect("connects");
    (near, listener.accept().expect("accepts").0)
}

/// Polls `future` once, which queues its operation, without waiting for completion.
fn begin<F: Future>(future: std::pin::Pin<&mut F>) {
    assert!(future.poll(&mut Context::from_waker(Waker::noop())).is_pending());
}

fn write_then_read_with_and_without_registration(driver: IoDriver) {
    for registered in [false, true] {
        let (executor, uring) =
            executor(&UringOptions { driver, ..UringOptions::for_reactor() }).expect("a driver");
        // Keep it small: an ordinary user may lock 8 MiB across all processes.
        let pool = BufPool::new(2 << 20, false).expect("memory");
        if registered {
            assert_eq!(uring.register_pool(&pool), driver == IoDriver::IoUring);
        }
        let fd = if registered {
            uring.register_fd(scratch_file())
        } else {
            uring.adopt(scratch_file())
        };
        assert_eq!(fd.is_registered(), registered && driver == IoDriver::IoUring);
        executor.block_on(async {
            let mut buf = pool.try_alloc(12_288).expect("a free buffer");
            buf.fill(7);
            buf[4096..8192].fill(9);
            let buf = buf.freeze();
            assert_eq!(uring.write_at(&fd, 4096, buf.clone(), true).await.expect("writes"), 12_288);
            uring.fdatasync(&fd).await.expect("flushes");
            uring.fsync(&fd).await.expect("flushes");
            let back = pool.try_alloc(12_288).expect("a free buffer");
            let (read, back) = uring.read_at(&fd, 4096, back, 0..12_288).await;
            assert_eq!(read.expect("reads"), 12_288);
            assert_eq!(back[..], buf[..]);
            let (read, _) = uring.read_at(&fd, 1 << 30, back, 0..4096).await;
            assert_eq!(read.expect("end of file"), 0);
        });
    }
}

#[test]
fn io_error_affects_only_its_own_operation() {
    let (executor, uring) = reactor();
    let (read_only, _peer) = std::io::pipe().expect("pipe");
    let fd = uring.adopt(read_only.into());
    executor.block_on(async {
        let buf = pool().try_alloc(4096).expect("a free buffer").freeze();
        let error = uring.write_at(&fd, 0, buf, false).await.expect_err("not writable");
        assert_eq!(error.raw_os_error(), Some(libc::EBADF));
        uring.fdatasync(&uring.adopt(scratch_file())).await.expect("another one works");
    });
}

#[test]
fn operations_beyond_queue_size_all_complete() {
    let options = UringOptions { submission_entries: 8, ..UringOptions::for_reactor() };
    let (executor, uring) = executor(&options).expect("ring");
    let rt = executor.rt();
    let fd = uring.adopt(scratch_file());
    let pool = pool();
    executor.block_on(async {
        let buf = pool.try_alloc_zeroed(4096).expect("a free buffer").freeze();
        let writes: Vec<_> = (0..1000)
            .map(|i| rt.spawn(uring.write_at(&fd, i * 4096, buf.clone(), false)))
            .collect();
        for write in writes {
            assert_eq!(write.await.expect("runs").expect("writes"), 4096);
        }
    });
    assert_eq!(uring.operations_running(), 0);
}

fn parts_arrive_in_order_through_a_full_socket(driver: IoDriver) {
    let (executor, uring) =
        executor(&UringOptions { driver, ..UringOptions::for_reactor() }).expect("a driver");
    let rt = executor.rt();
    let pool = BufPool::new(64 << 20, false).expect("memory");
    executor.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback");
        let address = listener.local_addr().expect("bound");
        let listener = uring.adopt(listener.into());
        // SAFETY: takes no pointers.
        let raw = unsafe { libc::socket(libc::AF_INET, libc::SOCK_STREAM, 0) };
        // SAFETY: the descriptor is new and has no other owner.
        let near: OwnedFd = unsafe { std::os::fd::FromRawFd::from_raw_fd(raw) };
        let near = uring.adopt(near);
        let (u, l) = (uring.clone(), listener.clone());
        let accepted = rt.spawn(async move { u.accept(&l).await });
        uring.connect(&near, address).await.expect("connects");
        let far = accepted.await.expect("runs").expect("accepts");

        // More parts than one call accepts, and more bytes than the socket buffers hold.
        let mut expected = Vec::new();
        let mut parts = Vec::new();
        for i in 0..1500_u32 {
            let mut buf = pool.try_alloc(8192).expect("a free buffer");
            buf.fill(u8::try_from(i % 251).expect("small"));
            let (head, payload) = (i.to_le_bytes().to_vec(), buf.freeze());
            expected.extend_from_slice(&head);
            expected.extend_from_slice(&payload);
            parts.extend([SendBuffer::Bytes(head), SendBuffer::Buf(payload)]);
        }
        parts.push(SendBuffer::Bytes(Vec::new()));
        let u = uring.clone();
        let sending = rt.spawn(async move {
            u.send(&near, parts).await?;
            near.shutdown(std::net::Shutdown::Write)
        });
        let mut got = Vec::new();
        let mut head = vec![0; 100];
        let read;
        (read, head) = uring.recv_bytes(&far, head, 10..30, Receive::AtOnce).await;
        let read = read.expect("receives");
        got.extend_from_slice(&head[10..10 + read]);
        let mut buf = pool.alloc(1 << 20).await;
        loop {
            let read;
            (read, buf) = uring.recv(&far, buf, 4096..1 << 20).await;
            match read.expect("receives") {
                0 => break,
                read => got.extend_from_slice(&buf[4096..4096 + read]),
            }
        }
        sending.await.expect("runs").expect("sends");
        assert!(got == expected, "the stream differs");
    });
}

fn a_refused_connection_and_a_closed_peer_are_errors(driver: IoDriver) {
    let (executor, uring) =
        executor(&UringOptions { driver, ..UringOptions::for_reactor() }).expect("a driver");
    executor.block_on(async {
        let address = TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr()).expect("port");
        // SAFETY: takes no pointers.
        let raw = unsafe { libc::socket(libc::AF_INET, libc::SOCK_STREAM, 0) };
        // SAFETY: the descriptor is new and has no other owner.
        let fd = uring.adopt(unsafe { std::os::fd::FromRawFd::from_raw_fd(raw) });
        let error = uring.connect(&fd, address).await.expect_err("no listener");
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);

        let (near, far) = connected();
        drop(far);
        let near = uring.adopt(near.into());
        let mut failed = false;
        for _ in 0..50 {
            failed |= uring.send(&near, vec![SendBuffer::Bytes(vec![1; 1000])]).await.is_err();
        }
        assert!(failed, "EPIPE without a signal");
    });
}

#[test]
fn dropped_receive_keeps_its_buffer_until_completion() {
    let (executor, uring) = reactor();
    let rt = executor.rt();
    let pool = pool();
    let (near, _far) = connected();
    executor.block_on(async {
        let near = uring.adopt(near.into());
        {
            let buf = pool.try_alloc(4096).expect("a free buffer");
            let mut receiving = pin!(uring.recv(&near, buf, 0..4096));
            begin(receiving.as_mut());
            rt.yield_now().await;
            assert_eq!(uring.operations_running(), 1);
        }
        assert_eq!(pool.stats().used_bytes, 4096, "the kernel may still write to it");
        while uring.operations_running() > 0 {
            rt.yield_now().await;
        }
        assert_eq!(pool.stats().used_bytes, 0, "the buffer is released after cancellation");
    });
}

fn dropped_write_still_completes(driver: IoDriver) {
    let (executor, uring) =
        executor(&UringOptions { driver, ..UringOptions::for_reactor() }).expect("a driver");
    let rt = executor.rt();
    let pool = pool();
    executor.block_on(async {
        let fd = uring.adopt(scratch_file());
        let mut buf = pool.try_alloc(4096).expect("a free buffer");
        buf.fill(3);
        drop(uring.write_at(&fd, 0, buf.freeze(), false));
        while uring.operations_running() > 0 {
            rt.yield_now().await;
        }
        let (read, buf) =
            uring.read_at(&fd, 0, pool.try_alloc(4096).expect("a free buffer"), 0..4096).await;
        assert_eq!(read.expect("reads"), 4096);
        assert!(buf.iter().all(|byte| *byte == 3));
    });
}

fn dropped_accept_closes_its_connection(driver: IoDriver) {
    for iterations in [0, 3] {
        let (executor, uring) =
            executor(&UringOptions { driver, ..UringOptions::for_reactor() }).expect("a driver");
        let rt = executor.rt();
        executor.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").expect("loopback");
            let address = listener.local_addr().expect("bound");
            let listener = uring.adopt(listener.into());
            let mut peer;
            {
                let mut accepting = pin!(uring.accept(&listener));
                begin(accepting.as_mut());
                rt.yield_now().await;
                peer = TcpStream::connect(address).expect("connects");
                // With extra iterations the accept completes before it is dropped. Without them it
                // completes afterwards.
                for _ in 0..iterations {
                    rt.sleep(Duration::from_millis(5)).await;
                }
            }
            while uring.operations_running() > 0 {
                rt.yield_now().await;
            }
            drop(listener);
            peer.set_read_timeout(Some(Duration::from_secs(5))).expect("a socket");
            // Closed, or reset together with the listener's backlog.
            assert!(matches!(peer.read(&mut [0; 8]), Ok(0) | Err(_)));
            if iterations > 0 {
                let error = peer.read(&mut [0; 8]).map_err(|error| error.kind());
                assert_ne!(error, Err(std::io::ErrorKind::WouldBlock));
            }
        });
    }
}

#[test]
fn descriptor_is_closed_and_unregistered_after_last_operation() {
    let options = UringOptions { registered_files: 1, ..UringOptions::for_reactor() };
    let (executor, uring) = executor(&options).expect("ring");
    let rt = executor.rt();
    executor.block_on(async {
        for _ in 0..3 {
            let (near, mut far) = connected();
            let near = uring.register_fd(near.into());
            assert!(near.is_registered(), "the table slot was freed");
            assert!(
                !uring.register_fd(scratch_file()).is_registered(),
                "the table has only one slot"
            );
            let polling = uring.poll_fd(&near, libc::POLLIN);
            rt.yield_now().await;
            drop(near);
            far.write_all(b"x").expect("open");
            assert_eq!(polling.await.expect("polls") & libc::POLLIN, libc::POLLIN);
            // Closing a socket with unread data resets the connection.
            assert!(far.read(&mut [0]).is_err());
        }
    });
}

fn timers_fire_and_other_threads_wake_a_sleeper(driver: IoDriver) {
    let (executor, _uring) =
        executor(&UringOptions { driver, ..UringOptions::for_reactor() }).expect("a driver");
    let rt = executor.rt();
    let start = rt.now();
    executor.block_on(rt.sleep(Duration::from_millis(20)));
    assert!(rt.now() - start >= Duration::from_millis(20));
    for round in 0..20_u64 {
        let (sender, receiver) = futures_channel::oneshot::channel();
        let thread = std::thread::Builder::new().spawn(move || {
            // Some wake-ups arrive during the spin, and others during the sleep.
            let delay =
                libc::timespec { tv_sec: 0, tv_nsec: i64::try_from(round).unwrap() * 10_000 };
            // SAFETY: `delay` is readable, and the remainder pointer may be null.
            unsafe { libc::nanosleep(&raw const delay, std::ptr::null_mut()) };
            sender.send(round).expect("the receiver is alive");
        });
        let got = executor.block_on(rt.timeout(Duration::from_secs(10), receiver));
        assert_eq!(got.expect("in time").expect("sent"), round);
        thread.expect("a thread").join().expect("ends");
    }
}

/// Moves the executor between threads, as the client library does under its lock.
struct Moved<T>(T);
// SAFETY: the tests below use it on one thread at a time, and joining orders the accesses.
unsafe impl<T> Send for Moved<T> {}

fn on_another_thread<T, R>(value: T, run: impl FnOnce(&T) -> R) -> (T, R) {
    let job = Moved((value, run));
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, move || {
            let job = job;
            let Moved((value, run)) = job;
            let result = run(&value);
            Moved((value, result))
        });
        thread.expect("a thread").join().expect("no panic").0
    })
}

fn partial_receive_loses_no_data_when_its_thread_exits(driver: IoDriver) {
    let (executor, uring) =
        executor(&UringOptions { driver, ..UringOptions::for_library() }).expect("a driver");
    let (rt, pool) = (executor.rt(), pool());
    let (near, mut far) = connected();
    let near = uring.adopt(near.into());
    let everything = (executor, rt, uring, near, pool);
    far.write_all(b"one, ").expect("open");
    let (everything, receiving) =
        on_another_thread(everything, |(executor, rt, uring, near, pool)| {
            let receiving =
                rt.spawn(uring.recv(near, pool.try_alloc(4096).expect("a free buffer"), 0..8));
            executor.block_on(rt.sleep(Duration::from_millis(20)));
            assert!(!receiving.is_finished(), "three bytes are missing");
            receiving
        });
    let (executor, rt, uring, near, _) = &everything;
    far.write_all(b"two").expect("open");
    executor.block_on(async {
        let limit = Duration::from_secs(10);
        let (read, mut buf) = rt.timeout(limit, receiving).await.expect("in time").expect("runs");
        let mut have = read.expect("receives");
        assert!(have == 5 || have == 8, "{have}: nothing is received twice");
        while have < 8 {
            let (read, back) = uring.recv(near, buf, have..8).await;
            (have, buf) = (have + read.expect("receives"), back);
        }
        assert_eq!(&buf[..8], b"one, two");
    });
}

fn requests_outlive_the_thread_that_submitted_them(driver: IoDriver) {
    let (executor, uring) =
        executor(&UringOptions { driver, ..UringOptions::for_library() }).expect("a driver");
    let rt = executor.rt();
    let pool = pool();
    let (near, mut far) = connected();
    let near = uring.adopt(near.into());
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback");
    let address = listener.local_addr().expect("bound");
    let listener = uring.adopt(listener.into());
    let everything = (executor, rt, uring, near, listener, pool);

    // The first thread arms everything, sleeps in the ring once, and exits.
    let (everything, tasks) =
        on_another_thread(everything, |(executor, rt, uring, near, l, pool)| {
            let receiving = rt.spawn(uring.recv(near, pool.try_alloc(4096).unwrap(), 0..5));
            let accepting = rt.spawn(uring.accept(l));
            let polling = rt.spawn(uring.poll_fd(near, libc::POLLRDHUP));
            executor.block_on(rt.sleep(Duration::from_millis(20)));
            assert!(!receiving.is_finished() && !accepting.is_finished() && !polling.is_finished());
            (receiving, accepting, polling)
        });
    // A second one drives for a while and exits as well.
    let (everything, ()) = on_another_thread(everything, |(executor, rt, ..)| {
        executor.block_on(rt.sleep(Duration::from_millis(20)));
    });
    let (executor, rt, ..) = &everything;
    far.write_all(b"hello").expect("open");
    let _peer = TcpStream::connect(address).expect("connects");
    let (receiving, accepting, polling) = tasks;
    executor.block_on(async {
        let limit = Duration::from_secs(10);
        let (read, buf) = rt.timeout(limit, receiving).await.expect("in time").expect("runs");
        assert_eq!(&buf[..read.expect("receives")], b"hello");
        let accepted = rt.timeout(limit, accepting).await.expect("in time").expect("runs");
        accepted.expect("accepts");
        drop(far);
        let polled = rt.timeout(limit, polling).await.expect("in time").expect("runs");
        assert_eq!(polled.expect("polls") & libc::POLLRDHUP, libc::POLLRDHUP);
    });
    // The wake-up read was also submitted by a thread that has exited.
    let (sender, receiver) = futures_channel::oneshot::channel();
    let thread = std::thread::Builder::new().spawn(move || {
        let delay = libc::timespec { tv_sec: 0, tv_nsec: 20_000_000 };
        // SAFETY: `delay` is readable, and the remainder pointer may be null.
        unsafe { libc::nanosleep(&raw const delay, std::ptr::null_mut()) };
        sender.send(()).expect("the receiver is alive");
    });
    executor
        .block_on(rt.timeout(Duration::from_secs(10), receiver))
        .expect("in time")
        .expect("sent");
    thread.expect("a thread").join().expect("ends");
}

fn dropping_a_ring_releases_all_buffers(driver: IoDriver) {
    let pool = pool();
    let (near, _far) = connected();
    {
        let (executor, uring) =
            executor(&UringOptions { driver, ..UringOptions::for_reactor() }).expect("a driver");
        let rt = executor.rt();
        let near = uring.adopt(near.into());
        for _ in 0..10 {
            drop(rt.spawn(uring.recv(
                &near,
                pool.try_alloc(4096).expect("a free buffer"),
                0..4096,
            )));
        }
        executor.block_on(rt.sleep(Duration::from_millis(5)));
        assert_eq!(pool.stats().used_bytes, 40_960);
    }
    assert_eq!(pool.stats().used_bytes, 0);
}

fn operations_dropped_at_any_moment_leak_nothing(driver: IoDriver) {
    for owner in [RingOwner::Thread, RingOwner::Process] {
        let options =
            UringOptions { driver, submission_entries: 16, owner, ..UringOptions::for_reactor() };
        let (executor, uring) = executor(&options).expect("ring");
        let rt = executor.rt();
        let pool = pool();
        uring.register_pool(&pool);
        let (near, far) = connected();
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback");
        let sockets = [near.into(), far.into(), listener.into()].map(|fd| uring.adopt(fd));
        let file = uring.register_fd(scratch_file());
        executor.block_on(async {
            let mut tasks = Vec::new();
            for i in 0..2000 {
                let buf = pool.alloc(4096).await;
                let (uring, file) = (uring.clone(), file.clone());
                let socket = sockets[usize::from(rt.random_below(2) == 0)].clone();
                let listener = sockets[2].clone();
                tasks.push(match rt.random_below(6) {
                    0 => rt.spawn(async move { drop(uring.recv(&socket, buf, 0..4096).await) }),
                    1 => rt.spawn(async move {
                        let parts =
                            vec![SendBuffer::Bytes(vec![1; 100]), SendBuffer::Buf(buf.freeze())];
                        drop(uring.send(&socket, parts).await);
                    }),
                    2 => rt.spawn(async move { drop(uring.accept(&listener).await) }),
                    3 => rt.spawn(async move { drop(uring.poll_fd(&socket, libc::POLLPRI).await) }),
                    4 => rt.spawn(async move { drop(uring.read_at(&file, i, buf, 0..4096).await) }),
                    _ => rt.spawn(async move {
                        drop(uring.write_at(&file, i * 4096, buf.freeze(), false).await);
                    }),
                });
                if rt.random_below(4) == 0 {
                    rt.yield_now().await;
                }
                if tasks.len() > 100 {
                    let at = rt.random_below(tasks.len() as u64);
                    tasks.swap_remove(usize::try_from(at).unwrap()).abort();
                }
            }
            for task in tasks {
                task.abort();
            }
            let ended = rt.timeout(Duration::from_secs(20), async {
                while uring.operations_running() > 0 {
                    rt.sleep(Duration::from_millis(1)).await;
                }
            });
            ended.await.expect("each cancelled operation ends");
        });
        assert_eq!(pool.stats().used_bytes, 0);
    }
}

#[test]
fn queued_request_is_not_submitted_after_the_program_takes_its_descriptor() {
    let options = UringOptions { driver: IoDriver::IoUring, ..UringOptions::for_library() };
    let (executor, uring) = executor(&options).expect("ring");
    let ((near, _far), (theirs, mut peer)) = (connected(), connected());
    let near = uring.adopt_private(near.into()).expect("a free number");
    peer.write_all(b"mine").expect("open");
    let _receiving = uring.recv_bytes(&near, vec![0; 8], 0..8, Receive::AtOnce);
    let number = near.checked().expect("intact");
    let mut theirs = TcpStream::from(crate::private_fd::tests::take_number(number, &theirs));
    executor.block_on(executor.rt().sleep(Duration::from_millis(5)));
    assert!(executor.sleeper().is_lost());
    theirs.set_read_timeout(Some(Duration::from_secs(5))).expect("a socket");
    assert_eq!(theirs.read(&mut [0; 8]).expect("the data is still there"), 4);
}

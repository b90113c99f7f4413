//! No client gets data into a file that keeps its setuid bit. See invariant 17 (client trust).

use bb_proto::meta::{
    Credentials, FileHandle, Namespace, NamespaceOp, NamespaceReply, OpMode, OpOpen, Reopen,
    decode, encode,
};
use bb_proto::{Capability, Code, Kind};

use super::NEW;
use super::world::{Client, at, simulate};

/// Creates `/f` with the setuid bit, and makes the client an unprivileged user.
async fn create_program(client: &mut Client<'_>) {
    client.uid = 0;
    client.open("/f", NEW).await.expect("create");
    let chmod = OpMode { path: "/f".into(), mode: 0o4777 };
    client.op(NamespaceOp::Chmod(chmod)).await.expect("chmod");
    client.uid = 4001;
}

async fn is_setuid(client: &Client<'_>) -> bool {
    let reply = client.op(NamespaceOp::Stat(at("/f"))).await.expect("stat");
    reply.attributes.expect("attributes").mode & libc::S_ISUID != 0
}

async fn open(client: &Client<'_>, flags: i32, reopen: Option<Reopen>, defers: bool) -> FileHandle {
    let request = encode(&Namespace {
        session: client.session.0,
        sequence: client.next_sequence(),
        credentials: Credentials { uid: client.uid, ..Credentials::default() },
        defers_write: defers,
        op: Some(NamespaceOp::Open(OpOpen { path: "/f".into(), flags, mode: 0, reopen })),
        ..Namespace::default()
    });
    let body = client.world.call(Kind::Namespace, client.home(), request).await.expect("open");
    *decode::<NamespaceReply>(&body).expect("a reply").file.expect("a file")
}

fn proof(handle: &FileHandle) -> Reopen {
    let bfs_handle = handle.bfs_handle.clone().expect("of an open");
    Reopen { capability: handle.capability.clone(), bfs_handle }
}

#[test]
fn invariant_17_commit_is_denied_until_the_setuid_bit_is_cleared() {
    simulate(1, |world| async move {
        let mut client = world.session(1).await;
        create_program(&mut client).await;
        let reader = open(&client, libc::O_RDONLY, None, true).await;
        let refused = client.op(NamespaceOp::BeginWrite(proof(&reader))).await;
        assert_eq!(refused.expect_err("a reader").kind(), Code::Denied);
        let first = open(&client, libc::O_RDWR, None, true).await;
        let again = open(&client, libc::O_RDWR, Some(proof(&first)), true).await;
        let fid = Capability::from(&first.capability).fid;
        for handle in [&first, &again] {
            let refused = client.commit(fid, handle, 5000).await;
            assert_eq!(refused.expect_err("no exchange yet").kind(), Code::Denied);
        }
        assert!(is_setuid(&client).await);
        let reply = client.op(NamespaceOp::BeginWrite(proof(&again))).await.expect("exchange");
        assert!(!is_setuid(&client).await);
        let writer = FileHandle { capability: reply.capability.expect("a capability"), ..again };
        client.write(fid, &writer, 5000).await.expect("write");
    });
}

#[test]
fn invariant_17_open_clears_the_setuid_bit_for_a_client_without_the_exchange() {
    for reopens in [false, true] {
        simulate(2, |world| async move {
            let mut client = world.session(1).await;
            create_program(&mut client).await;
            let deferred = open(&client, libc::O_RDWR, None, true).await;
            let handle =
                open(&client, libc::O_RDWR, reopens.then(|| proof(&deferred)), false).await;
            assert!(!is_setuid(&client).await);
            let fid = Capability::from(&handle.capability).fid;
            client.write(fid, &handle, 5000).await.expect("write");
        });
    }
}

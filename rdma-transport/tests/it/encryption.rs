//! Encrypted connections over loopback TCP, and peers that interfere with their handshake.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use bb_proto::meta::Hello;
use bb_proto::{Header, Kind, ServiceClass, meta};
use bb_runtime::Rt;
use bb_runtime::uring::Uring;
use bb_transport::auth::{ClusterKey, NoAuth, OwnerKey};
use bb_transport::encryption::Encryption::{self, Off, Preferred, Required};
use bb_transport::encryption::{Keys, Side, TlsRequest};
use bb_transport::link::{Frame, Limits, Link, LinkError};
use bb_transport::{
    Address, CallError, Caller, Client, ClientConfig, Identity, Role, ServerConfig, Tcp,
    VERSION_MAX, VERSION_MIN,
};
use futures_util::future::{join, join_all};

use crate::common::{EchoSpec, identity, matches_pattern, pool};
use crate::tcp::{run, serve};

const LONG: Duration = Duration::from_secs(60);

fn with_key(role: Role, encryption: Encryption) -> Identity {
    let auth =
        encryption.for_server(OwnerKey::new(&ClusterKey::new([1; 32])).method(), None, false);
    Identity { auth, ..identity(role, "host") }
}

fn config(encryption: Encryption) -> ServerConfig {
    ServerConfig::new(with_key(Role::Server, encryption), pool(64))
}

fn client(rt: &Rt, uring: &Uring, identity: Identity) -> Client {
    Client::new(rt, Tcp::network(uring), ClientConfig::new(identity, pool(16)))
}

async fn ping(client: &Client, to: &Address) -> Result<(), String> {
    let request = EchoSpec::new(1).request(&pool(2), LONG).expect("no buffers");
    client.call(to, request).await.map(drop).map_err(|error| error.to_string())
}

#[test]
fn payload_of_every_size_arrives_whole() {
    run(|rt, uring| async move {
        let (server, _) = serve(&rt, &uring, config(Required)).await;
        let (client, pool) = (client(&rt, &uring, with_key(Role::Client, Required)), pool(64));
        let sizes = [0, 1, 2_047, 16_383, 16_385, 262_145, 1 << 20];
        for (first, put_len) in (0..).step_by(sizes.len()).zip(sizes) {
            let call = async |(id, get_len)| {
                let spec = EchoSpec { put_len, get_len, ..EchoSpec::new(id) };
                let reply = client.call(server.address(), spec.request(&pool, LONG).unwrap()).await;
                let payload = reply.unwrap().payload;
                let payload = payload.as_deref().unwrap_or_default();
                assert!(payload.len() == get_len as usize && matches_pattern(payload, !id));
            };
            join_all((first..).zip(sizes).map(call)).await;
        }
    });
}

#[test]
fn settings_decide_and_the_status_counts() {
    run(|rt, uring| async move {
        for (own, peer, expected) in [
            (Preferred, Preferred, Ok((1, 0))),
            (Preferred, Off, Ok((0, 1))),
            (Off, Preferred, Ok((0, 1))),
            (Off, Required, Err("the server requires encryption")),
            (Required, Off, Err("the server does not encrypt")),
        ] {
            let config = config(peer);
            let table = config.connections.clone();
            let (server, _) = serve(&rt, &uring, config).await;
            let client = client(&rt, &uring, with_key(Role::Client, own));
            let (result, status) = (ping(&client, server.address()).await, table.status(rt.now()));
            match expected {
                Ok(counts) => {
                    assert_eq!(result.map(|()| (status.encrypted, status.unencrypted)), Ok(counts));
                }
                Err(text) => assert!(result.is_err_and(|why| why.contains(text)), "{text}"),
            }
            assert_eq!(
                status.unencrypted_peers,
                vec!["client 127.0.0.1"; usize::from(status.unencrypted > 0)]
            );
            assert!(server.stop(LONG).await);
            let status = table.status(rt.now());
            assert_eq!((status.encrypted, status.unencrypted), (0, 0));
        }
    });
}

#[test]
fn without_authentication_only_preferred_encrypts() {
    run(|rt, uring| async move {
        let plain = |role, mode: Encryption| Identity {
            auth: mode.for_server(NoAuth::shared(), None, false),
            ..identity(role, "host")
        };
        let config = ServerConfig::new(plain(Role::Server, Preferred), pool(64));
        let table = config.connections.clone();
        let (server, _) = serve(&rt, &uring, config).await;
        let [preferring, requiring] =
            [Preferred, Required].map(|mode| client(&rt, &uring, plain(Role::Client, mode)));
        assert_eq!(ping(&preferring, server.address()).await, Ok(()));
        assert_eq!(table.status(rt.now()).encrypted, 1);
        assert!(
            ping(&requiring, server.address()).await.unwrap_err().contains("does not authenticate")
        );
    });
}

const fn tls<'a>(keys: &'a Keys, side: Side, context: &'a [u8]) -> TlsRequest<'a> {
    TlsRequest { keys, side, context, workers: None }
}

/// Passes one frame of the handshake on, after `change` if it is a Hello.
async fn forward(from: &mut Link, to: &Link, change: fn(&mut Hello)) -> Result<Vec<u8>, LinkError> {
    let (header, mut body) = from.recv.head(Limits::HANDSHAKE).await?;
    if header.kind == Kind::Hello && header.flags == 0 {
        let mut hello = meta::decode(&body).expect("a Hello");
        change(&mut hello);
        body = meta::encode(&hello);
    }
    to.send.send(Vec::from_iter(Frame::new(header, body.clone(), Vec::new()))).await?;
    Ok(body)
}

/// A proxy: how it changes each Hello, and on which of its sides it runs a TLS session of its own.
#[derive(Clone, Copy)]
struct Proxy {
    request: fn(&mut Hello),
    reply: fn(&mut Hello),
    to_client: bool,
    to_server: bool,
}

impl Proxy {
    async fn relay(self, mut client: Link, mut server: Link) -> Result<(), LinkError> {
        let request = forward(&mut client, &server, self.request).await?;
        let reply = forward(&mut server, &client, self.reply).await?;
        let length = (request.len() as u64).to_le_bytes();
        let (context, keys) = ([&[2][..], &length, &request, &reply].concat(), Keys::new(None));
        if self.to_client {
            client.recv.encrypt(tls(&keys, Side::Accepting, &context)).await?;
        }
        if self.to_server {
            server.recv.encrypt(tls(&keys, Side::Connecting, &context)).await?;
        }
        forward(&mut client, &server, |_| ()).await?;
        forward(&mut server, &client, |_| ()).await.map(drop)
    }
}

#[test]
fn relay_and_downgrade_fail() {
    let honest = Proxy { request: |_| (), reply: |_| (), to_client: false, to_server: false };
    let [strip, unmark]: [fn(&mut Hello); 2] =
        [|hello| hello.encrypts = false, |hello| hello.auth[31] ^= 1];
    run(|rt, uring| async move {
        for (mode, proxy, text) in [
            (Required, Proxy { to_client: true, to_server: true, ..honest }, "another connection"),
            (Required, Proxy { request: strip, ..honest }, "requires encryption"),
            (Required, Proxy { reply: strip, to_server: true, ..honest }, "does not encrypt"),
            (Preferred, Proxy { request: strip, ..honest }, "was removed"),
            (Preferred, Proxy { request: strip, reply: unmark, ..honest }, "another connection"),
            (Preferred, Proxy { reply: strip, to_server: true, ..honest }, "another connection"),
        ] {
            let ((server, echo), network) =
                (serve(&rt, &uring, config(mode)).await, Tcp::network(&uring));
            let mut listener = network.listen(&"127.0.0.1:0".into()).await.unwrap();
            let (address, client) =
                (listener.address(), client(&rt, &uring, with_key(Role::Client, mode)));
            let relayed = async {
                let accepted = listener.accept().await.unwrap();
                let _ =
                    proxy.relay(accepted, network.connect(server.address()).await.unwrap()).await;
            };
            let request = EchoSpec::new(1).request(&pool(2), LONG).unwrap();
            let (result, ()) = join(client.call(&address, request), relayed).await;
            assert!(
                matches!(&result, Err(CallError::Rejected(why)) if why.contains(text)),
                "{text}: {result:?}"
            );
            assert!(echo.seen.borrow().is_empty() && server.stats().accepted == 0);
        }
    });
}

fn offer() -> Frame {
    let (version_min, version_max, auth_method) = (VERSION_MIN, VERSION_MAX, "key".to_owned());
    let hello = Hello {
        version_min,
        version_max,
        role: 1,
        auth_method,
        encrypts: true,
        ..Hello::default()
    };
    Frame::new(
        Header::request(Kind::Hello, ServiceClass::Control),
        meta::encode(&hello),
        Vec::new(),
    )
    .expect("fits")
}

#[test]
fn unauthenticated_peer_gets_bounded_time_and_memory() {
    run(|rt, uring| async move {
        // A handshake message of 60,000 bytes, in records of 1,000.
        let record = |first: bool| {
            [&[22, 3, 3, 3, 232][..], &if first { [1, 0, 0xea, 0x60] } else { [0; 4] }, &[0; 996]]
                .concat()
        };
        let endless: Vec<u8> = (0..20).flat_map(|number| record(number == 0)).collect();
        for (limit, early, late) in [
            (LONG * 60, &b"early"[..], &[][..]),
            (LONG * 60, b"", &endless),
            (LONG / 600, b"", b""),
        ] {
            let (server, _) =
                serve(&rt, &uring, ServerConfig { handshake_limit: limit, ..config(Required) })
                    .await;
            let mut stream = TcpStream::connect(&*server.address().0).unwrap();
            stream.write_all(&[&offer().into_wire().0[..], early].concat()).unwrap();
            let fd = uring.adopt(stream.try_clone().unwrap().into());
            uring.poll_fd(&fd, libc::POLLIN).await.unwrap();
            let _ = stream.write_all(late);
            rt.timeout(LONG, uring.poll_fd(&fd, libc::POLLRDHUP)).await.unwrap().unwrap();
            assert_eq!((server.stats().accepted, server.stats().bad_peers), (0, 1));
        }
    });
}

#[test]
fn tls_handshakes_are_paced() {
    run(|rt, uring| async move {
        let ((server, _), keys, began) =
            (serve(&rt, &uring, config(Required)).await, Keys::new(None), rt.now());
        let greet = async |_| {
            let mut link = Tcp::network(&uring).connect(server.address()).await.unwrap();
            link.send.send(vec![offer()]).await.unwrap();
            link.recv.head(Limits::HANDSHAKE).await.unwrap();
            link.recv.encrypt(tls(&keys, Side::Connecting, &[])).await.unwrap();
        };
        join_all((0..51).map(greet)).await;
        assert!(rt.now().since(began) >= Duration::from_millis(50));
    });
}

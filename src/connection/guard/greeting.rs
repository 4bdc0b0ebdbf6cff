//! The exchange in which both ends of a connection prove the secret, without sending it.
//!
//! ```text
//! caller: HELLO
//! port:   WELCOME, its nonce
//! caller: its nonce, a proof for the name that it has dialed, a proof for the resolved address
//! port:   whether it is closed, and its own proof if one of the caller's is valid
//! ```
//!
//! A proof is an HMAC of both nonces, so it is valid only once. The caller's proofs also cover the address,
//! so a stranger who listens at the port of a stopped member cannot pass them on to another member.

use std::io;

use aws_lc_rs::hmac::{self, Key};
use nezha_transport::{ByteStream, Callee};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::cluster::Entry;

/// A request of HTTP/1.1, longer than the preface of HTTP/2, so that any other server responds at once.
pub(super) const HELLO: &[u8; 26] = b"MEMBER /proof HTTP/1.1\r\n\r\n";
const WELCOME: [u8; 4] = *b"NZH1";

type Nonce = [u8; 32];
type Proof = [u8; 32];

/// What a caller learns about the port.
#[derive(Debug, PartialEq)]
pub(super) struct Reply {
    pub entry: Entry,
    /// Whether the port has the same secret, and has recognized its own address.
    pub is_proven: bool,
}

/// The secret and the nonces of one connection. Without a secret, no proof is valid.
struct Session<'a> {
    key: Option<&'a Key>,
    port_nonce: Nonce,
    caller_nonce: Nonce,
}

/// What a proof says.
#[derive(Clone, Copy)]
enum Claim<'a> {
    CallerOf(&'a str),
    Port(Entry),
}

impl Session<'_> {
    fn message(&self, claim: Claim<'_>) -> Vec<u8> {
        let text = match claim {
            Claim::CallerOf(addr) => format!("caller of {addr}"),
            Claim::Port(entry) => format!("port {}", entry as u8),
        };
        [&self.port_nonce, &self.caller_nonce, text.as_bytes()].concat()
    }

    fn prove(&self, claim: Claim<'_>) -> Proof {
        let mut proof = Proof::default();
        if let Some(key) = self.key {
            proof.copy_from_slice(hmac::sign(key, &self.message(claim)).as_ref());
        }
        proof
    }

    fn is_valid(&self, claim: Claim<'_>, proof: &Proof) -> bool {
        self.key
            .is_some_and(|key| hmac::verify(key, &self.message(claim), proof).is_ok())
    }
}

async fn send(stream: &mut dyn ByteStream, parts: &[&[u8]]) -> io::Result<()> {
    stream.write_all(&parts.concat()).await?;
    stream.flush().await
}

async fn receive<const N: usize>(stream: &mut dyn ByteStream) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Runs the side of the caller. Returns `None` if the server does not know the greeting.
pub(super) async fn call(
    stream: &mut dyn ByteStream,
    key: Option<&Key>,
    callee: Callee<'_>,
) -> io::Result<Option<Reply>> {
    send(stream, &[HELLO]).await?;
    if receive(stream).await? != WELCOME {
        return Ok(None);
    }
    let session = Session {
        key,
        port_nonce: receive(stream).await?,
        caller_nonce: rand::random(),
    };
    let for_name = session.prove(Claim::CallerOf(callee.name));
    let for_addr = session.prove(Claim::CallerOf(&callee.addr.to_string()));
    send(stream, &[&session.caller_nonce, &for_name, &for_addr]).await?;
    let [code] = receive(stream).await?;
    let mut known = [Entry::Open, Entry::Closed].into_iter();
    let entry = known.find(|entry| *entry as u8 == code).unwrap_or(Entry::Unknown);
    let is_proven = session.is_valid(Claim::Port(entry), &receive(stream).await?);
    Ok(Some(Reply { entry, is_proven }))
}

/// Runs the side of the port with the addresses `own_addrs`. Returns whether the caller has the secret.
pub(super) async fn respond(
    stream: &mut dyn ByteStream,
    key: Option<&Key>,
    own_addrs: &[String],
    entry: Entry,
) -> io::Result<bool> {
    if receive(stream).await? != *HELLO {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let port_nonce: Nonce = rand::random();
    send(stream, &[&WELCOME, &port_nonce]).await?;
    let session = Session {
        key,
        port_nonce,
        caller_nonce: receive(stream).await?,
    };
    let proofs: [Proof; 2] = [receive(stream).await?, receive(stream).await?];
    let is_called = |addr: &String| {
        proofs
            .iter()
            .any(|proof| session.is_valid(Claim::CallerOf(addr), proof))
    };
    let is_proven = own_addrs.iter().any(is_called);
    let proof = is_proven.then(|| session.prove(Claim::Port(entry)));
    send(stream, &[&[entry as u8], &proof.unwrap_or_default()]).await?;
    Ok(is_proven)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn both_ends_are_proven_only_with_the_same_secret_and_the_address_of_the_port() {
        let [ours, other] = [b"ours", b"else"].map(|secret| Key::new(hmac::HMAC_SHA256, secret));
        let callee = Callee {
            name: "n1:2",
            addr: "127.0.0.1:2".parse().unwrap(),
        };
        for (caller_key, port_key, port_addr, is_proven) in [
            (Some(&ours), Some(&ours), "n1:2", true),
            (Some(&ours), Some(&ours), "127.0.0.1:2", true),
            (Some(&ours), Some(&ours), "127.0.0.1:3", false),
            (Some(&other), Some(&ours), "n1:2", false),
            (None, Some(&ours), "n1:2", false),
            (None, None, "n1:2", false),
        ] {
            let (mut caller, mut port) = tokio::io::duplex(256);
            let (addrs, entry) = ([port_addr.to_owned()], Entry::Closed);
            let (reply, is_member) = tokio::join!(
                call(&mut caller, caller_key, callee),
                respond(&mut port, port_key, &addrs, entry)
            );
            assert_eq!(reply.unwrap(), Some(Reply { entry, is_proven }), "{port_addr}");
            assert_eq!(is_member.unwrap(), is_proven, "{port_addr}");
        }
    }
}

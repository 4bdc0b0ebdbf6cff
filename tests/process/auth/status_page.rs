//! Goal: the status page shows each viewer only permitted data, no values, and no markup of others.
//! Method: requests with certificates and passwords while permissions change.

use http_body_util::BodyExt;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::audit::{audited, lines_with};
use super::scenario;
use super::session::{PASSWORD, Session, encode};

/// Texts that only the sections for the role root have.
const GC: &str = "Space amplification";
const CLIENTS: &str = "Calls/s";

fn with_password(session: &Session, name: &str, password: &str) -> Session {
    session.with_token(&format!("Basic {}", encode(&format!("{name}:{password}"))))
}

async fn get(session: &Session, path: &str) -> (u16, String) {
    let (head, body) = session.send(Request::get(path), Body::empty()).await.into_parts();
    assert_eq!(head.status == 401, head.headers.contains_key("www-authenticate"));
    let page = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
    assert!(!page.contains("secret-value"), "{page}");
    (head.status.as_u16(), page)
}

/// Waits for a page that has all `texts`. No page until then may have one of `hidden`.
async fn wait_page(session: &Session, path: &str, texts: &[&str], hidden: &[&str]) {
    eventually(&format!("{texts:?} at {path}"), SERVING_PATIENCE, || async {
        let (_, page) = get(session, path).await;
        assert!(
            !hidden.iter().any(|text| page.contains(text)),
            "{hidden:?}: {page}"
        );
        texts
            .iter()
            .all(|text| page.contains(text))
            .then_some(())
            .ok_or(page)
    })
    .await
}

#[test]
#[ignore = "slow"]
fn each_section_needs_the_permission_of_its_call_until_it_is_revoked() {
    scenario(Cluster::new(1), async |cluster, root, _| {
        root.put("a/own", 0).await;
        root.put("foreign/key", 0).await;
        // This also fills the caches, from which the others must receive nothing.
        wait_page(&root, "/ui", &[GC, CLIENTS, "foreign/"], &[]).await;
        wait_page(&root, "/ui?prefix=foreign/", &["foreign/key"], &[]).await;
        let anonymous = Session::anonymous(&cluster.nodes[0]);
        let alice = with_password(&anonymous, "alice", PASSWORD);
        wait_page(&alice, "/ui", &["Members"], &[GC, CLIENTS, "foreign/"]).await;
        wait_page(&alice, "/ui?prefix=foreign/", &["may read"], &["foreign/key"]).await;
        wait_page(&alice, "/ui?prefix=a/", &["a/own"], &[]).await;
        // On the same connection.
        for session in [
            with_password(&alice, "alice", "wrong"),
            alice.with_token("Basic !"),
            anonymous,
        ] {
            assert_eq!(get(&session, "/ui").await.0, 401);
        }

        root.revoke("alice", "a/", "a0").await;
        wait_page(&alice, "/ui?prefix=a/", &["may read"], &["a/own"]).await;
        root.ok("Auth/UserGrantRole", json!({"user": "alice", "role": "root"}))
            .await;
        wait_page(&alice, "/ui", &[GC, CLIENTS], &[]).await;
        root.ok("Auth/UserRevokeRole", json!({"name": "alice", "role": "root"}))
            .await;
        wait_page(&alice, "/ui", &["Members"], &[GC, CLIENTS]).await;
        root.ok(
            "Auth/UserChangePassword",
            json!({"name": "alice", "password": "another-one"}),
        )
        .await;
        assert_eq!(get(&alice, "/ui").await.0, 401);
        root.ok("Auth/AuthDisable", "{}").await;
        wait_page(&alice, "/ui", &[GC], &[]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_login_works_without_a_majority_and_refreshes_add_no_audit_lines() {
    scenario(audited(Cluster::new(2).steady()), async |cluster, root, _| {
        root.put("a/own", 0).await;
        cluster.wait_caught_up().await;
        cluster.nodes[1].kill();
        let node = &mut cluster.nodes[0];
        let anonymous = Session::anonymous(node);
        assert_eq!(
            get(&with_password(&anonymous, "mallory", "wrong"), "/ui").await.0,
            401
        );
        let root = with_password(&anonymous, "root", PASSWORD);
        for _ in 0..5 {
            wait_page(
                &root,
                "/ui",
                &[
                    "Not available",
                    "the unreachable voters",
                    "this member may lag",
                    GC,
                    CLIENTS,
                    "a/own",
                ],
                &[],
            )
            .await;
        }
        node.stop();
        for (user, method) in [
            ("mallory", "AuthService/Authenticate"),
            ("root", "AuthService/Authenticate"),
            ("root", "MaintenanceService/GcStatus"),
            ("root", "MaintenanceService/Clients"),
        ] {
            let fields = json!({"user": user, "method": format!("/nezha.v1.{method}")});
            assert_eq!(lines_with(node, &fields).len(), 1, "{fields}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn names_of_keys_users_certificates_and_addresses_are_escaped() {
    scenario(Cluster::new(1), async |cluster, root, _| {
        root.put("\"><evil-prefix>/key", 0).await;
        root.put("<evil-key>\u{202e}", 0).await;
        // The escape sequences keep the session from encoding these texts in Base64.
        let escaped = |request: serde_json::Value| {
            request
                .to_string()
                .replace('<', "\\u003c")
                .replace('>', "\\u003e")
        };
        root.ok(
            "Auth/UserAdd",
            escaped(json!({"name": "<evil-user>", "password": PASSWORD})),
        )
        .await;
        root.ok(
            "Auth/UserGrantRole",
            escaped(json!({"user": "<evil-user>", "role": "root"})),
        )
        .await;
        // The name of a member cannot contain markup, but its addresses can.
        let member =
            json!({"name": "n2", "peer_endpoint": "127.0.0.1:1", "client_endpoint": "\"><evil-host>:1"});
        root.ok("ClusterService/MemberAdd", escaped(member)).await;
        let node = &cluster.nodes[0];
        let viewer = with_password(
            &Session::with_certificate(node, "<evil-client>"),
            "<evil-user>",
            PASSWORD,
        );
        let texts = [
            "&lt;evil-client",
            "&lt;evil-prefix",
            "&lt;evil-key",
            "&lt;evil-user",
            "&lt;evil-host",
        ];
        wait_page(&viewer, "/ui", &texts, &["<evil", "\u{202e}"]).await;
        wait_page(
            &viewer,
            "/ui?prefix=%22%3E%3Cevil",
            &["&quot;&gt;&lt;evil", "Total"],
            &["<evil"],
        )
        .await;
    });
}

#[test]
fn other_hosts_methods_and_ports_are_refused() {
    let mut cluster = Cluster::new(1).plaintext();
    let client = cluster.nodes[0].client.clone();
    let metrics = client.replace(":7379", ":2381");
    cluster.nodes[0]
        .extra
        .push(format!("--listen-metrics-urls=http://{metrics}"));
    let cluster = cluster.start_and_serve();
    let embedded = "localhost\r\nSec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: image";
    let long = format!("GET /ui?prefix={}", "a".repeat(257));
    block_on(async {
        Session::anonymous(&cluster.nodes[0]).put("key", 0).await;
        for (addr, request, host, code, text) in [
            (&client, "GET /ui", "localhost:1", 200, "default-src 'none'"),
            (&client, "GET /ui", "evil.example:7379", 403, "--advertise-client"),
            (&client, "GET /ui", "", 403, "Host"),
            (&client, "GET /ui", embedded, 403, "other web pages"),
            (&client, "POST /ui", "localhost", 405, "only GET"),
            (&client, &long, "localhost", 400, "limit 256"),
            (&metrics, "GET /ui", "localhost", 404, "only on the client port"),
            (
                &metrics,
                "GET /metrics",
                "localhost",
                200,
                "nezha_put_bytes_total 15\n",
            ),
        ] {
            let mut stream = TcpStream::connect(addr).await.unwrap();
            let mut response = String::new();
            let request = format!("{request} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(
                response.starts_with(&format!("HTTP/1.1 {code}")) && response.contains(text),
                "{request}{response}"
            );
        }
    });
}

//! Goal: the leader sends only requests that belong to its current stream and term.
//! Method: single requests, and a peer on loopback.

use super::*;
use crate::snapshot::tests::{TIMEOUTS, network, unlimited};
use crate::tests::log_id;

/// Regression: the connection continued to poll the requests, and took the entries of the next stream.
#[tokio::test]
async fn an_abandoned_append_stream_takes_no_entries() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = MemberAddrs {
        peer_addr: listener.local_addr().unwrap().to_string(),
        ..MemberAddrs::default()
    };
    // Keeps the stream open. The leader abandons it, because the response has no identity.
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0)
            .await
            .unwrap();
        let (_request, mut reply) = connection.accept().await.unwrap().unwrap();
        let _response = reply.send_response(Default::default(), false).unwrap();
        connection.accept().await;
    });
    let mut client = network(unlimited(TIMEOUTS)).new_client(2, &peer).await;
    let (entries, input) = mpsc::channel(1);
    assert!(
        client
            .stream_append_pipelined(ReceiverStream::new(input))
            .await
            .is_err()
    );
    assert!(entries.is_closed());
}

#[test]
fn an_append_has_no_commit_of_a_later_leader() {
    for (commit_term, is_sent) in [(4, true), (5, true), (6, false)] {
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(5, 1),
            prev_log_id: Some(log_id(4, 8)),
            entries: Vec::new(),
            leader_commit: Some(log_id(commit_term, 9)),
        };
        let contact = LeaderContact::new(&openraft::Config::default());
        let sent = append_to_peer(request, &PurgeLimit::new(0), &contact);
        assert_eq!(sent.leader_commit.is_some(), is_sent, "term {commit_term}");
    }
}

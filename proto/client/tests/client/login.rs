//! Goal: one member with an outdated key for tokens fails no call.
//! Method: a fake server rejects each token.

use nezha_api::v1::{Consistency, GetResponse};
use nezha_client::{Client, ClientOptions, Credentials};
use tonic::Status;

use crate::support::{Server, header, respond};

#[tokio::test]
async fn a_call_leaves_a_member_whose_new_tokens_are_rejected() {
    let rejection = |_, _| Err(Status::unauthenticated("invalid auth token"));
    let lagging = Server::with_get(respond(rejection)).await;
    let absent = GetResponse {
        header: header(""),
        ..GetResponse::default()
    };
    let current = Server::with_get(respond(move |_, _| Ok(absent.clone()))).await;
    let options = ClientOptions {
        credentials: Some(Credentials::new("user", "password")),
        ..ClientOptions::default()
    };
    let client = Client::connect([&lagging.endpoint, &current.endpoint], options).unwrap();
    while lagging.gets() < 2 {
        client.get_versioned("k", Consistency::Stale).await.unwrap();
    }
}

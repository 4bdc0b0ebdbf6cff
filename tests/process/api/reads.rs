//! Goal: a linearizable get does not wait for the writes of other clients.
//! Method: strace delays each sync of both followers, so that a put takes seconds. A get that starts after the put must end
//! before it.

use std::time::Duration;

use etcd_client::Client;
use nezha_jepsen::cluster::trace::Tracer;

use crate::harness::block_on;
use crate::harness::cluster::Cluster;

#[test]
fn a_get_does_not_wait_for_the_disks_of_the_followers() {
    let mut cluster = Cluster::new(3).steady().plaintext();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        let conn = cluster.nodes[leader].conn();
        conn.put("reads/a", "1").await.unwrap();
        let attach = |i: usize| {
            let output = cluster.root().join(format!("n{}.trace", i + 1));
            let delayed = ["fdatasync,fsync:delay_enter=3000000"];
            Tracer::attach(cluster.nodes[i].process().pid(), output, &delayed).unwrap()
        };
        let tracers = (0..3).filter(|i| *i != leader).map(attach);
        let _tracers: Vec<Tracer> = tracers.collect();
        let writer = conn.clone();
        let put = tokio::spawn(async move { writer.put("reads/b", "2").await });
        // The followers have received the entry and sync it.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let got = conn.get("reads/a").await.unwrap();
        assert_eq!(got.value, "1");
        // Regression: the first read through the etcd API wrote to the log.
        let mut etcd = Client::connect([&cluster.nodes[leader].client], None)
            .await
            .unwrap();
        assert_eq!(etcd.get("reads/a", None).await.unwrap().kvs()[0].value(), b"1");
        assert!(!put.is_finished(), "a get waited for the put");
        put.await.unwrap().unwrap();
    });
}

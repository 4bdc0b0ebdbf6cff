//! Goal: a bucket that hangs discards no snapshot, and an idle cluster sends it few requests.
//! Method: a minimal S3 on loopback, which counts requests and can hold one back.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use nezha_jepsen::cluster::{Cluster, block_on};

use super::{Target, put, terminate, wait_output, wait_until};

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    /// The first line of each request.
    requests: Vec<String>,
    /// How long to hold back one request.
    delay: Duration,
}

impl Bucket {
    fn count(&self, text: &str) -> usize {
        self.requests.iter().filter(|line| line.contains(text)).count()
    }

    fn list(&self, prefix: &str) -> Vec<u8> {
        let rows = self.objects.iter().filter_map(|(key, object)| {
            Some(match key.strip_prefix(prefix)?.split_once('/') {
                Some((folder, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
                }
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size>\
                     <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    object.len()
                ),
            })
        });
        let rows = String::from_iter(BTreeSet::from_iter(rows));
        format!("<ListBucketResult>{rows}</ListBucketResult>").into()
    }

    /// Returns the status with any further headers, and the body. A range always starts at 0.
    fn serve(&mut self, method: &str, url: &str, is_range: bool, body: Vec<u8>) -> (String, Vec<u8>) {
        let key = url.replace("/bucket/", "");
        if let Some((_, prefix)) = url.split_once("prefix=") {
            return ("200 OK".into(), self.list(&prefix.replace("%2F", "/")));
        }
        match (method, self.objects.get(&key).cloned()) {
            ("PUT", _) => _ = self.objects.insert(key, body),
            ("DELETE", _) => _ = self.objects.remove(&key),
            (_, None) => return ("404 Not Found".into(), Vec::new()),
            (_, Some(object)) if is_range => {
                let range = format!("bytes 0-{}/{}", object.len() - 1, object.len());
                return (format!("206 Partial Content\r\nContent-Range: {range}"), object);
            }
            (_, Some(object)) => return ("200 OK".into(), object),
        }
        ("200 OK".into(), Vec::new())
    }
}

/// Serves one request.
fn respond(bucket: &Mutex<Bucket>, mut stream: &TcpStream, held_back: &str) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let header = |name| head.iter().find_map(|line| line.strip_prefix(name));
    let mut body = vec![0; header("content-length: ").map_or(0, |bytes| bytes.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let line = head.first().ok_or(io::ErrorKind::UnexpectedEof)?;
    bucket.lock().unwrap().requests.push(line.clone());
    if line.contains(held_back) {
        let delay = std::mem::take(&mut bucket.lock().unwrap().delay);
        std::thread::sleep(delay);
    }
    let words = Vec::from_iter(line.split(' '));
    let is_range = header("range: ").is_some();
    let (status, body) = bucket.lock().unwrap().serve(words[0], words[1], is_range, body);
    let headers = format!("Content-Length: {}\r\nETag: 1\r\nConnection: close", body.len());
    write!(stream, "HTTP/1.1 {status}\r\n{headers}\r\n\r\n")?;
    stream.write_all(&body)
}

/// Starts a bucket that holds back the first request whose line contains `held_back` for `delay`.
fn start(cluster: &Cluster, held_back: &'static str, delay: Duration) -> (Target, Arc<Mutex<Bucket>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut target = Target::new(cluster, "");
    target.location = "s3://bucket/nezha/".to_owned();
    let env = [
        (
            "AWS_ENDPOINT",
            &*format!("http://{}", listener.local_addr().unwrap()),
        ),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "dummy"),
        ("AWS_SECRET_ACCESS_KEY", "dummy"),
        ("NO_PROXY", "127.0.0.1"),
    ];
    target
        .env
        .extend(env.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let bucket = Arc::new(Mutex::new(Bucket {
        delay,
        ..Bucket::default()
    }));
    let shared = bucket.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let bucket = shared.clone();
            std::thread::spawn(move || respond(&bucket, &stream, held_back));
        }
    });
    (target, bucket)
}

/// The timeout of an upload starts only when the HTTP client has dropped its body, which needs a real one.
#[test]
fn an_upload_without_a_response_is_repeated() {
    let cluster = Cluster::serving(1);
    let (mut target, bucket) = start(&cluster, "PUT", Duration::from_hours(1));
    target.env.push(("AWS_TIMEOUT".to_owned(), "1s".to_owned()));
    let output = target.run("save", 0);
    assert!(!output.contains("starting again"), "{output}");
    assert!(bucket.lock().unwrap().count("PUT") >= 2);
}

#[test]
#[ignore = "slow"]
fn a_member_keeps_the_snapshot_while_the_bucket_delays_it() {
    let cluster = Cluster::serving(1);
    // This request follows the start of the snapshot, which the member aborts after 30 s of silence.
    let (mut target, _) = start(&cluster, "HEAD", Duration::from_secs(33));
    target.env.push(("AWS_TIMEOUT".to_owned(), "1m".to_owned()));
    let output = target.run("save", 0);
    assert!(!output.contains("starting again"), "{output}");
}

/// Regression: the log's loop gave up after 15 s without a leader, and dropped the upload.
#[test]
#[ignore = "slow"]
fn a_snapshot_is_finished_while_the_cluster_has_no_leader() {
    let mut cluster = Cluster::serving(3);
    let (mut target, bucket) = start(&cluster, "/snapshot", Duration::from_secs(35));
    target.env.push(("AWS_TIMEOUT".to_owned(), "1m".to_owned()));
    let backup = target.start("run");
    wait_until(&backup, || bucket.lock().unwrap().count("/snapshot") > 0);
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    wait_output(&backup, "saved a snapshot");
}

#[test]
#[ignore = "slow"]
fn an_idle_cluster_sends_few_requests_and_each_time_before_a_write_can_be_restored() {
    let cluster = Cluster::serving(1);
    let node = &cluster.nodes[0];
    let (target, bucket) = start(&cluster, "PUT", Duration::ZERO);
    let count = |text| bucket.lock().unwrap().count(text);
    let costly = || count("PUT /bucket/nezha/2") + count("list-type");
    block_on(async {
        let before = put(node, "before").await;
        let backup = target.start("run");
        target.wait_revision(&backup, before);
        // Waits for three intervals of the log without a file or a listing.
        let mut time = SystemTime::now();
        wait_until(&backup, || {
            let earlier = costly();
            std::thread::sleep(Duration::from_secs(6));
            time = SystemTime::now();
            std::thread::sleep(Duration::from_secs(6));
            costly() == earlier
        });

        // A change that leaves the revision as it is must not wait.
        let files = count("/log-");
        let changed = SystemTime::now();
        assert_eq!(node.kvctl(&["role", "add", "reader"]).0, 0);
        wait_until(&backup, || count("/log-") > files);
        assert!(changed.elapsed().unwrap() < Duration::from_secs(20));

        target.wait_revision(&backup, put(node, "after").await);
        terminate(backup);
        assert_eq!(target.states(), ["restorable"]);
        let time = humantime::format_rfc3339_millis(time).to_string();
        let restored = target.restore(1, &["--restore-at", &time]).await;
        let keys = restored.nodes[0].kvctl(&["scan", "--keys-only"]).1;
        assert_eq!(keys.trim(), "before");
    });
}

//! Goal: all commands work with a bucket: multipart uploads, the lock, and a restart of the server.
//! Method: a real SeaweedFS with TLS that checks signatures. It delays writes for 15 s after each start, so
//! the test restarts it only with `NEZHA_TEST_ALL`.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use nezha_jepsen::cluster::process::Process;
use nezha_jepsen::cluster::{Cluster, block_on};
use nezha_transport::{Authority, CertificateFiles};

use super::{Target, USAGE, put, put_blocks, terminate, wait_output, wait_until};

const WEED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/seaweedfs/bin/weed");
/// Each service has two consecutive ports: HTTP and gRPC.
const SERVICES: [&str; 4] = ["s3", "filer", "master", "volume"];

struct SeaweedFs {
    first_port: u16,
    /// The root of the bucket.
    bucket: Target,
    tls_options: [String; 2],
}

impl SeaweedFs {
    fn new(cluster: &Cluster) -> SeaweedFs {
        assert!(Path::new(WEED).exists(), "run deploy/setup/deps.sh seaweedfs");
        // It always listens on 127.0.0.1 too, so it needs its own ports. These are below the ephemeral ones.
        let is_free =
            |first: &u16| (*first..first + 8).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok());
        let first_port = std::iter::repeat_with(|| rand::random_range(11_000..12_000))
            .find(is_free)
            .unwrap();
        let mut bucket = Target::new(cluster, "");
        bucket.location = "s3://bucket".to_owned();
        let ca = Authority::new("CA of S3").unwrap();
        let ca_file = cluster.root().join("s3-ca.pem");
        std::fs::write(&ca_file, ca.pem()).unwrap();
        let CertificateFiles { cert, key } = ca
            .issue("s3", &["127.0.0.1"])
            .unwrap()
            .write(cluster.root(), "s3")
            .unwrap();
        let tls_options =
            [("cert", cert), ("key", key)].map(|(name, file)| format!("-s3.{name}.file={}", file.display()));
        let env = [
            ("AWS_ENDPOINT", &*format!("https://127.0.0.1:{first_port}")),
            ("SSL_CERT_FILE", ca_file.to_str().unwrap()),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("NO_PROXY", "127.0.0.1"),
        ];
        bucket
            .env
            .extend(env.map(|(name, value)| (name.to_owned(), value.to_owned())));
        SeaweedFs {
            first_port,
            bucket,
            tls_options,
        }
    }

    fn ports(&self) -> impl Iterator<Item = (&str, u16)> {
        SERVICES.into_iter().zip((self.first_port..).step_by(2))
    }

    /// Starts the server, and waits until it can store a file in the bucket.
    fn start(&self) -> Process {
        // With its old Raft state, the master needs 15 s more. The volumes have all that it needs.
        let _ = std::fs::remove_dir_all(self.bucket.scratch.join(format!("m{}", self.first_port + 4)));
        let dir = format!("-dir={}", self.bucket.scratch.display());
        let mut options = "-logtostderr server -s3 -ip=127.0.0.1 -s3.port.iceberg=0 -master.peers=none \
            -master.volumeSizeLimitMB=64 -volume.max=100 -volume.minFreeSpace=100MiB"
            .to_owned();
        for (service, port) in self.ports() {
            options += &format!(" -{service}.port={port} -{service}.port.grpc={}", port + 1);
        }
        let paths = [&*dir, &self.tls_options[0], &self.tls_options[1]];
        let line = Vec::from_iter([WEED].into_iter().chain(options.split(' ')).chain(paths));
        let server = self.bucket.spawn(&line);
        wait_until(&server, || {
            self.put_file()
                .is_ok_and(|response| response.contains("201 Created"))
        });
        server
    }

    /// Creates the bucket through the filer, which needs no signature.
    fn put_file(&self) -> std::io::Result<String> {
        TcpStream::connect(("127.0.0.1", self.first_port))?;
        let mut filer = TcpStream::connect(("127.0.0.1", self.first_port + 2))?;
        let mut response = String::new();
        filer.write_all(b"PUT /buckets/bucket/file HTTP/1.0\r\nContent-Length: 1\r\n\r\nx")?;
        filer.read_to_string(&mut response).map(|_| response)
    }

    fn target(&self, path: &str) -> Target {
        Target {
            location: format!("{}/{path}", self.bucket.location),
            ..self.bucket.clone()
        }
    }
}

impl Drop for SeaweedFs {
    /// A killed server leaves its sockets, and has no option to move all of them.
    fn drop(&mut self) {
        for (service, port) in self.ports() {
            for name in [port.to_string(), format!("grpc-{}", port + 1)] {
                let _ = std::fs::remove_file(format!("/tmp/seaweedfs-{service}-{name}.sock"));
            }
        }
    }
}

#[test]
#[ignore = "needs SeaweedFS"]
fn all_commands_work_with_a_bucket() {
    let cluster = Cluster::serving(1);
    let s3 = SeaweedFs::new(&cluster);
    let node = &cluster.nodes[0];
    let (file, chain) = (s3.target("single.nzb"), s3.target("a/chain"));
    let mut server = s3.start();
    block_on(async {
        // A part of an upload has 8 MiB.
        put_blocks(node, 0..9).await;
        chain.run("list", USAGE);
        let mut first = chain.start("run");
        chain.wait_revision(&first, 1);
        let logged = put(node, "after the snapshot").await;
        file.run("save", 0);
        file.run("save", USAGE);
        file.assert_restores(&cluster).await;
        // A chain without a log file is not continued.
        chain.wait_revision(&first, logged);

        if nezha_seeds::is_complete() {
            server.kill().unwrap();
            let revision = put(node, "while the server is down").await;
            server = s3.start();
            chain.wait_revision(&first, revision);
        }

        let second = chain.start("run");
        wait_output(&second, "another backup is running, waiting");
        first.kill().unwrap();
        let revision = put(node, "after the kill").await;
        wait_output(&second, "continuing the chain");
        chain.wait_revision(&second, revision);
        terminate(second);
        assert_eq!(chain.states(), ["restorable"]);
        chain.assert_restores(&cluster).await;
    });
}

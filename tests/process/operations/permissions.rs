//! Goal: other users of the machine can read no file with keys or values, whatever the umask.
//! Method: the programs run with umask 0, and the test lists all files that have a permission for other
//! users.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nezha_jepsen::cluster::programs::{program, run};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on};

/// Arguments of `sh` that run a command with umask 0.
const WITHOUT_UMASK: [&str; 3] = ["-c", "umask 0 && exec \"$@\"", "sh"];

/// Returns `path` and everything in it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten();
    let inner = entries.flat_map(|entry| tree(&entry.unwrap().path()));
    inner.chain([path.to_owned()]).collect()
}

fn shared(path: &Path) -> Vec<PathBuf> {
    let mut paths = tree(path);
    paths.retain(|path| fs::metadata(path).unwrap().permissions().mode() & 0o077 != 0);
    paths
}

fn share(path: &Path) {
    for path in tree(path) {
        fs::set_permissions(path, Permissions::from_mode(0o775)).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn files_with_data_are_private_to_their_user() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].wrap = ["sh"]
        .iter()
        .chain(&WITHOUT_UMASK)
        .map(ToString::to_string)
        .collect();
    let dir = cluster.nodes[0].dir.clone();
    let output = cluster.root().join("value");
    let kvctl = program("kvctl");
    let endpoint = cluster.nodes[0].client.clone();
    let mut shared_after_a_start = || {
        cluster.start_all();
        block_on(async {
            cluster.wait_serving().await;
            cluster.nodes[0].conn().put_surely("password", "secret").await;
        });
        let get = [
            kvctl.to_str().unwrap(),
            "--endpoints",
            &endpoint,
            "get",
            "password",
            "-o",
            output.to_str().unwrap(),
        ];
        let (code, _, error) = run(
            Path::new("sh"),
            &[&WITHOUT_UMASK[..], &get].concat(),
            SERVING_PATIENCE,
        );
        assert_eq!(code, 0, "{error}");
        cluster.stop_all();
        [shared(&dir), shared(&output)].concat()
    };
    assert_eq!(shared_after_a_start(), [] as [PathBuf; 0]);

    // Kubernetes does this to a volume with `fsGroup`.
    share(&dir);
    assert_eq!(shared_after_a_start(), [] as [PathBuf; 0]);

    // A directory with other files may be shared on purpose.
    fs::write(dir.join("other"), "").unwrap();
    share(&dir);
    assert_eq!(shared_after_a_start(), [dir.join("other"), dir.clone()]);
}

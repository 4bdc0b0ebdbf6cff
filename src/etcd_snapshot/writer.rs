//! Writes a snapshot file as a stream.

use std::io::{self, Write};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use nezha_api::etcd::KeyValue;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::bbolt::{Element, Layout, PageWriter, Tree};
use crate::schema::*;

/// The page size of etcd on most machines. bbolt uses the one that a file states.
const PAGE_BYTES: usize = 4096;
/// Number of the field `value` of `KeyValue`.
const VALUE_FIELD: u32 = 5;

/// Writes a snapshot file that is compacted at its revision. Memory: a few pages, and one value.
///
/// The first pages state the [`Layout`] of the whole file. So the caller makes the same calls twice: after
/// [`Writer::measure`], which needs no values, and after [`Writer::new`].
pub struct Writer<'a> {
    pages: PageWriter<Output<'a>>,
    layout: Layout,
    keys: Tree,
    leases: Tree,
    /// Revision of the last change.
    last_revision: i64,
    /// Position of the last change within its revision.
    last_position: i64,
}

/// The file and its hash. A measurement has none.
struct Output<'a>(Option<(&'a mut dyn Write, Context)>);

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some((out, hash)) = &mut self.0 {
            hash.update(bytes);
            out.write_all(bytes)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), |(out, _)| out.flush())
    }
}

impl<'a> Writer<'a> {
    /// Creates a writer that only computes the layout.
    pub fn measure() -> io::Result<Self> {
        Self::measure_with(PAGE_BYTES)
    }

    pub(crate) fn measure_with(page_bytes: usize) -> io::Result<Self> {
        Self::start(
            Output(None),
            Layout {
                page_bytes,
                pages: 0,
                root: 0,
            },
        )
    }

    /// Starts a file with a measured layout. `out` should be buffered.
    pub fn new(out: &'a mut dyn Write, layout: Layout) -> io::Result<Self> {
        Self::start(Output(Some((out, Context::new(&SHA256)))), layout)
    }

    fn start(out: Output<'a>, layout: Layout) -> io::Result<Self> {
        Ok(Self {
            pages: PageWriter::start(out, layout)?,
            layout,
            keys: Tree::default(),
            leases: Tree::default(),
            last_revision: 0,
            last_position: 0,
        })
    }

    /// Adds a key whose value has `value_len` bytes. The revisions of puts and deletes must not descend.
    pub fn put(&mut self, mut put: KeyValue, value_len: usize) -> io::Result<()> {
        // The value is the last field, so that it needs no copy.
        let value = std::mem::take(&mut put.value);
        let mut head = put.encode_to_vec();
        if value_len > 0 {
            encode_key(VALUE_FIELD, WireType::LengthDelimited, &mut head);
            encode_varint(value_len as u64, &mut head);
        }
        let row = Element::new(self.next_key(put.mod_revision, false)?, head);
        self.keys.push(&mut self.pages, row.with_tail(value, value_len))
    }

    /// Adds a tombstone.
    pub fn delete(&mut self, key: Bytes, revision: i64) -> io::Result<()> {
        let deleted = KeyValue {
            key,
            ..KeyValue::default()
        };
        let row = Element::new(self.next_key(revision, true)?, deleted.encode_to_vec());
        self.keys.push(&mut self.pages, row)
    }

    fn next_key(&mut self, revision: i64, is_tombstone: bool) -> io::Result<Vec<u8>> {
        let last = self.last_revision;
        if revision < last {
            return Err(io::Error::other(format!("revision {revision} follows {last}")));
        }
        self.last_revision = revision;
        self.last_position = if revision == last {
            self.last_position + 1
        } else {
            0
        };
        Ok(revision_key(revision, self.last_position, is_tombstone))
    }

    /// Adds a lease. The ids must ascend as unsigned numbers.
    pub fn lease(&mut self, lease: Lease) -> io::Result<()> {
        let row = Element::new(lease.id.to_be_bytes(), lease.encode_to_vec());
        self.leases.push(&mut self.pages, row)
    }

    /// Completes the file, and returns its layout. Flushes the output before and after the SHA-256.
    pub fn finish(mut self, revision: i64, auth: &Auth) -> io::Result<Layout> {
        // `snapshot status` and `--bump-revision` take the revision from the last row. No watch selects the
        // empty key.
        if self.last_revision.max(1) != revision {
            self.delete(Bytes::new(), revision)?;
        }
        let compacted = COMPACTED_KEYS.map(|key| Element::new(key, revision_key(revision, 0, false)));
        let settings = [
            Element::new(AUTH_ENABLED, [u8::from(auth.enabled)]),
            Element::new(AUTH_REVISION, auth.revision.to_be_bytes()),
        ];
        let user = |user: &User| Element::new(&*user.name, user.encode_to_vec());
        let role = |role: &Role| Element::new(&*role.name, role.encode_to_vec());
        let mut buckets = vec![
            (META, self.tree(compacted)?),
            (AUTH, self.tree(settings)?),
            (USERS, self.tree(auth.users.iter().map(user))?),
            (ROLES, self.tree(auth.roles.iter().map(role))?),
            (KEYS, self.keys),
            (LEASES, self.leases),
        ];
        buckets.extend(CLUSTER_BUCKETS.map(|name| (name, Tree::default())));
        buckets.sort_by_key(|(name, _)| *name);
        let (layout, output) = self.pages.finish(buckets)?;
        if let Output(Some((out, hash))) = output {
            if layout != self.layout {
                return Err(io::Error::other("the file differs from its measured layout"));
            }
            out.flush()?;
            out.write_all(hash.finish().as_ref())?;
            out.flush()?;
        }
        Ok(layout)
    }

    fn tree(&mut self, rows: impl IntoIterator<Item = Element>) -> io::Result<Tree> {
        let mut tree = Tree::default();
        for row in rows {
            tree.push(&mut self.pages, row)?;
        }
        Ok(tree)
    }
}

/// Returns a file with pages of 512 bytes, for tests. Panics if `revision` is below that of a key.
pub fn to_bytes(revision: i64, keys: &[KeyValue], leases: &[Lease], auth: &Auth) -> Vec<u8> {
    let mut keys = keys.to_vec();
    let mut leases = leases.to_vec();
    let mut file = Vec::new();
    keys.sort_by_key(|put| put.mod_revision);
    leases.sort_by_key(|lease| lease.id.cast_unsigned());
    let fill = |mut writer: Writer<'_>| {
        keys.iter()
            .try_for_each(|put| writer.put(put.clone(), put.value.len()))?;
        leases.iter().try_for_each(|lease| writer.lease(*lease))?;
        writer.finish(revision, auth)
    };
    let layout = Writer::measure_with(512).and_then(fill);
    let written = layout.and_then(|layout| fill(Writer::new(&mut file, layout)?));
    written.expect("no key is newer than the file");
    file
}

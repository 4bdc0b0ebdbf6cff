//! Lists one level of the key tree, like a directory listing. It reads only the index, never a value.

use std::ops::{Bound, ControlFlow};

use nezha_api::prefix_range;
use nezha_api::v1::{Child, ListChildrenRequest, ListChildrenResponse};

use crate::index::{IndexError, IndexView, ScanRange};

/// A page ends when its children have this much memory, in bytes. Unit tests have small pages.
pub const CHILDREN_BYTES_MAX: usize = if cfg!(test) { 512 } else { 1 << 20 };
/// A page also ends after this much work. The unit is one step to a short key.
const COST_MAX: usize = if cfg!(test) { 20 } else { 100_000 };
/// Cost of a seek. The walk first tries this many steps, so that small subtrees need no seek.
const SEEK_COST: usize = if cfg!(test) { 2 } else { 32 };
/// A long key costs one more step for each of these many bytes.
const STEP_BYTES: usize = 256;

/// Returns the first page of the children in `range`, without a header. All keys of `range` must have the
/// prefix of `request`. Blocking.
pub fn list_children(
    view: &dyn IndexView,
    mut range: ScanRange,
    request: &ListChildrenRequest,
) -> Result<ListChildrenResponse, IndexError> {
    let depth = request.prefix.len();
    let delimiter = request.delimiter.first().unwrap_or(&b'/');
    let mut page = ListChildrenResponse::default();
    let mut cost = 0;
    let mut bytes = 0;
    loop {
        let mut steps = 0;
        let mut seek_past = None;
        view.scan_uncached(&range, &mut |key, entry| {
            let position = key[depth..].iter().position(|byte| byte == delimiter);
            let child_len = position.map_or(key.len(), |position| depth + position + 1);
            let is_new = page
                .children
                .last()
                .is_none_or(|last| last.key != key[..child_len]);
            if (is_new || request.sizes) && (cost >= COST_MAX || bytes >= CHILDREN_BYTES_MAX) {
                page.next_key = key;
                return ControlFlow::Break(());
            }
            cost += 1 + key.len() / STEP_BYTES;
            steps = if is_new { 0 } else { steps + 1 };
            if is_new {
                bytes += size_of::<Child>() + child_len;
                page.children.push(Child {
                    key: key[..child_len].to_vec().into(),
                    is_prefix: position.is_some(),
                    ..Child::default()
                });
            }
            if let Some(child) = page.children.last_mut().filter(|_| request.sizes) {
                child.keys += 1;
                child.bytes += (key.len() + entry.original_len()) as u64;
            } else if steps == SEEK_COST {
                seek_past = Some(key.slice(..child_len));
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        match seek_past.map(|subtree| prefix_range(&subtree).1) {
            // A zero byte means that no key can follow the subtree.
            Some(end) if end[..] != [0] => range.start = Bound::Included(end),
            _ => return Ok(page),
        }
        cost += SEEK_COST;
    }
}

#[cfg(test)]
mod tests;

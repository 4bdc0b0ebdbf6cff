//! Keeps an undelete from restoring the pieces of a file whose name was written again. No file would refer to
//! them, so nothing would ever delete them.

use std::collections::HashSet;

use nezha_client::files::name_of_header;
use nezha_client::{Client, ClientError};

use super::deletes::Deletes;
use super::plan::Step;

/// The names of the deleted files that were written again.
#[derive(Default)]
pub struct RewrittenFiles(HashSet<Vec<u8>>);

impl RewrittenFiles {
    /// Checks the files whose headers `steps` restore. A header precedes its pieces.
    pub async fn check(
        &mut self,
        client: &Client,
        steps: &[Step],
        deletes: &Deletes,
    ) -> Result<(), ClientError> {
        let headers = steps
            .iter()
            .filter_map(|step| Some((step, name_of_header(&step.key)?)));
        let headers = Vec::from_iter(headers);
        let keys = Vec::from_iter(headers.iter().map(|(step, _)| step.key.clone()));
        for ((step, name), current) in headers.into_iter().zip(client.get_many(keys).await?) {
            // An equal header comes from an earlier attempt of this undelete.
            let is_replaced = current.is_some() && current != step.value;
            if is_replaced || deletes.is_deleted_again(&step.key) {
                self.0.insert(name.to_vec());
            }
        }
        Ok(())
    }

    /// Whether `key` belongs to one of these files.
    pub fn include(&self, key: &[u8]) -> bool {
        let name_length = key.iter().position(|byte| *byte == 0);
        name_length.is_some_and(|length| self.0.contains(&key[..length]))
    }
}

//! The planted bug `vote-unordered`.

use super::{LogWrite, Submission, WriteQueue};

impl WriteQueue {
    /// Moves votes to the next group, behind entries that were submitted after them.
    pub(super) fn defer_votes(&mut self, group: &mut Vec<Submission>) {
        let is_vote = |submission: &Submission| matches!(submission.write, LogWrite::Vote(_));
        if group.iter().all(is_vote) {
            return;
        }
        let votes: Vec<_> = group.extract_if(.., |submission| is_vote(submission)).collect();
        for vote in votes.into_iter().rev() {
            self.totals += vote.write.totals();
            self.submissions.push_front(vote);
        }
    }
}

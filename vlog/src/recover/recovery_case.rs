//! Names for the situations that recovery can find, used in reports, errors and tests.

use std::fmt;

/// What recovery found. The table in [`crate::recover`] describes each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the table in `recover` documents them")]
pub enum RecoveryCase {
    NewLog,
    CleanEnd,
    NewSegmentEmpty,
    NewSegmentTorn,
    SealedWithoutSuccessor,
    FooterTorn,
    ZeroTail,
    GroupHeaderTorn,
    GroupTruncated,
    GroupTorn,
    TruncationAcrossSegments,
    CommittedCorrected,
    PurgedSegmentsMissing,
    LastGroupCorrupt,
    DurableDataCorrupt,
    EndsBeforeMark,
    SegmentHeaderCorrupt,
    FooterCorrupt,
    Inconsistent,
    MissingSegment,
    UnknownVersion,
    UnexpectedFile,
}

impl RecoveryCase {
    /// All cases, in the order of the table.
    pub const ALL: [RecoveryCase; 22] = [
        RecoveryCase::NewLog,
        RecoveryCase::CleanEnd,
        RecoveryCase::NewSegmentEmpty,
        RecoveryCase::NewSegmentTorn,
        RecoveryCase::SealedWithoutSuccessor,
        RecoveryCase::FooterTorn,
        RecoveryCase::ZeroTail,
        RecoveryCase::GroupHeaderTorn,
        RecoveryCase::GroupTruncated,
        RecoveryCase::GroupTorn,
        RecoveryCase::TruncationAcrossSegments,
        RecoveryCase::CommittedCorrected,
        RecoveryCase::PurgedSegmentsMissing,
        RecoveryCase::LastGroupCorrupt,
        RecoveryCase::DurableDataCorrupt,
        RecoveryCase::EndsBeforeMark,
        RecoveryCase::SegmentHeaderCorrupt,
        RecoveryCase::FooterCorrupt,
        RecoveryCase::Inconsistent,
        RecoveryCase::MissingSegment,
        RecoveryCase::UnknownVersion,
        RecoveryCase::UnexpectedFile,
    ];
}

impl fmt::Display for RecoveryCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

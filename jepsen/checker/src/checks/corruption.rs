//! Reported corruption: a violation, unless an injected fault explains it.

use crate::history::{Canceled, Fault, History, Outcome};
use crate::report::{Findings, Options};

/// Part of the error message of kvd for corrupt data.
const CORRUPT: &str = " is corrupt at offset ";
/// Faults that may corrupt data.
pub const CORRUPTING_FAULTS: [&str; 2] = ["bit-rot", "fsync-errors"];

pub(crate) fn check(history: &History, options: &Options) -> Findings {
    let mut findings = Findings::new("corruption", options);
    let mut check_error = |why: &str, ended: Option<u64>, position: Option<usize>| {
        let explains = |fault: &Fault| {
            // kvd reports a read that fails with EIO as corruption.
            let is_injected_eio = fault.kind == "eio" && why.contains("(os error 5)");
            (is_injected_eio || CORRUPTING_FAULTS.contains(&fault.kind.as_str()))
                && ended.is_none_or(|ended| fault.began <= ended)
                && fault
                    .members
                    .iter()
                    .any(|member| why.contains(&format!("{member}: ")))
        };
        if why.contains(CORRUPT) && !history.faults.iter().any(explains) {
            findings.add(format!("corrupt data without an injected fault: {why}"), position);
        }
    };
    for (position, operation) in history.operations.iter().enumerate() {
        if let Outcome::Fail { why } | Outcome::Unknown { why } = &operation.outcome {
            check_error(why, operation.ended, Some(position));
        }
    }
    for watch in &history.watches {
        if let Some(Canceled::Failed(why)) = &watch.canceled {
            check_error(why, None, None);
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Operation};

    fn found(fault: Option<(&str, &str, u64)>) -> usize {
        let why = "DataLoss: n2: /d/log/7.log is corrupt at offset 12: CRC differs; read the value from \
                   another member";
        let history = History {
            operations: vec![Operation {
                process: 0,
                invoked: 10,
                ended: Some(20),
                endpoint: String::new(),
                call: Call::Read { key: "k".into() },
                outcome: Outcome::Fail { why: why.into() },
            }],
            watches: Vec::new(),
            faults: fault
                .map(|(kind, member, began)| Fault {
                    kind: kind.into(),
                    members: vec![member.into()],
                    detail: String::new(),
                    began,
                    ended: None,
                })
                .into_iter()
                .collect(),
        };
        check(&history, &Options::default()).described.len()
    }

    #[test]
    fn only_an_earlier_fault_of_the_same_member_explains_corruption() {
        assert_eq!(found(None), 1);
        assert_eq!(found(Some(("bit-rot", "n2", 5))), 0);
        assert_eq!(found(Some(("bit-rot", "n1", 5))), 1);
        assert_eq!(found(Some(("bit-rot", "n2", 25))), 1);
        assert_eq!(found(Some(("kill", "n2", 5))), 1);
    }
}

//! Errors on their way from a future to the exceptions of `nezha/_errors.py`.

use nezha_client::ClientError;
use nezha_client::errors::Reason;
use nezha_client::files::FileError;
use pyo3::prelude::*;

/// An exception that can be created without the GIL.
#[derive(Clone)]
pub(crate) struct Failure {
    pub(crate) class: Class,
    message: String,
    reason: Option<&'static str>,
}

/// The class of an exception.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Error,
    Refused,
    Conflict,
    Compacted,
    Locked,
    Lost,
    Unavailable,
    OutcomeUnknown,
    Incomplete { written: usize },
}

impl Class {
    pub(crate) fn with(self, message: impl Into<String>) -> Failure {
        Failure {
            class: self,
            message: message.into(),
            reason: None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Class::Error => "Error",
            Class::Refused => "Refused",
            Class::Conflict => "Conflict",
            Class::Compacted => "Compacted",
            Class::Locked => "Locked",
            Class::Lost => "Lost",
            Class::Unavailable => "Unavailable",
            Class::OutcomeUnknown => "OutcomeUnknown",
            Class::Incomplete { .. } => "Incomplete",
        }
    }

    fn of(error: &ClientError) -> Class {
        match error {
            ClientError::Refused { .. } if error.reason() == Some(Reason::RevisionCompacted) => {
                Class::Compacted
            }
            ClientError::Refused { .. } => Class::Refused,
            ClientError::ScanInterrupted { is_compacted, .. } if *is_compacted => Class::Compacted,
            ClientError::Unavailable { .. } | ClientError::ScanInterrupted { .. } => Class::Unavailable,
            // A malformed response may be that of a write.
            ClientError::OutcomeUnknown { .. } | ClientError::Malformed { .. } => Class::OutcomeUnknown,
            ClientError::Incomplete { written, .. } => Class::Incomplete { written: *written },
            ClientError::Conflict => Class::Conflict,
            ClientError::SessionEnded | ClientError::LockLost | ClientError::LeaseNotRenewed { .. } => {
                Class::Lost
            }
            _ => Class::Error,
        }
    }
}

impl Failure {
    /// Returns the error for the use of a closed client, scan, watch or the like.
    pub(crate) fn closed(what: &str) -> Failure {
        Class::Error.with(format!("the {what} is closed"))
    }

    fn to_exception<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let class = py.import("nezha._errors")?.getattr(self.class.name())?;
        let exception = class.call1((&self.message, self.reason))?;
        if let Class::Incomplete { written } = self.class {
            exception.setattr("written", written)?;
        }
        Ok(exception)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        let class = Class::of(&error);
        let reason = match &error {
            _ if class == Class::Compacted => Some(Reason::RevisionCompacted),
            ClientError::Unavailable { failures } => failures.iter().find_map(|failure| failure.reason),
            _ => error.reason(),
        };
        let is_unimplemented = error
            .api_error()
            .is_some_and(|error| error.code == tonic::Code::Unimplemented);
        Failure {
            class,
            message: error.to_string(),
            reason: reason
                .map(Reason::as_str)
                .or(is_unimplemented.then_some("UNIMPLEMENTED")),
        }
    }
}

impl From<FileError> for Failure {
    fn from(error: FileError) -> Failure {
        let class = match error {
            FileError::Client(error) => return error.into(),
            FileError::ConditionNotMet { .. } => Class::Conflict,
            FileError::Gone { .. } => Class::Compacted,
            FileError::InvalidName { .. } | FileError::TooLarge { .. } => Class::Refused,
            _ => Class::Error,
        };
        class.with(error.to_string())
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> PyErr {
        Python::attach(|py| {
            failure
                .to_exception(py)
                .map_or_else(|error| error, PyErr::from_value)
        })
    }
}

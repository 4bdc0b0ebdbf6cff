//! The settings of a client, and its connections in this process.

use std::collections::HashMap;
use std::os::fd::RawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nezha_client::{
    CertificateFiles, Client, ClientError, ClientOptions, ConnectorOptions, Credentials, Dialer,
    TlsConnector, strip_scheme,
};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::time::Instant;

use crate::arguments::Seconds;
use crate::call::Scope;
use crate::calls::Calls;
use crate::failure::Failure;
use crate::fork::{ProcessLocal, Sockets};
use crate::runtime::Runtime;

/// Pings detect a member that hangs or has lost power, for which a watch would otherwise wait for ever.
const PING_INTERVAL: Duration = Duration::from_secs(2);

/// The fields of a `nezha.Tls`.
#[derive(FromPyObject)]
struct Tls {
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
}

/// One cluster, to which each process connects on first use.
///
/// No method that changes it releases the GIL, so other threads and forks never see it halfway.
#[pyclass]
pub(crate) struct Cluster {
    endpoints: Vec<String>,
    timeout: Duration,
    tls: Option<Tls>,
    credentials: Option<Credentials>,
    connected: Option<ProcessLocal<Connected>>,
    sockets: Arc<Sockets>,
    is_closed: bool,
}

struct Connected {
    client: Client,
    scope: Scope,
}

#[pymethods]
impl Cluster {
    #[new]
    fn new(
        endpoints: Vec<String>,
        timeout: Seconds,
        tls: Option<Tls>,
        login: Option<(String, String)>,
    ) -> PyResult<Cluster> {
        check_endpoints(&endpoints)?;
        Ok(Cluster {
            endpoints,
            timeout: timeout.timeout()?,
            tls,
            credentials: login.map(|(user, password)| Credentials::new(user, password)),
            connected: None,
            sockets: Arc::default(),
            is_closed: false,
        })
    }

    /// Returns the calls that end after `timeout`, counted from now.
    fn calls(this: &Bound<'_, Self>, timeout: Option<Seconds>) -> PyResult<Calls> {
        let timeout = timeout.map(Seconds::timeout).transpose()?;
        // Creating an exception runs Python code, and thus other threads, so the borrow has to end first.
        let calls = this.borrow_mut().connect(timeout);
        calls.map_err(|error| match error {
            ConnectError::Client(failure) => failure.into(),
            ConnectError::System(error) => error.into(),
        })
    }

    fn close(&mut self) {
        self.is_closed = true;
        if let Some(connected) = self.connected.take().as_ref().and_then(ProcessLocal::get) {
            connected.scope.closed.cancel();
        }
    }

    /// Forgets the parent's connections, and returns their descriptors and inodes. For a forked process.
    fn leave_parent(&mut self) -> HashMap<RawFd, u64> {
        self.connected = None;
        std::mem::take(&mut self.sockets).take()
    }
}

enum ConnectError {
    Client(Failure),
    System(std::io::Error),
}

impl Cluster {
    fn connect(&mut self, timeout: Option<Duration>) -> Result<Calls, ConnectError> {
        if self.is_closed {
            return Err(ConnectError::Client(Failure::closed("client")));
        }
        let timeout = timeout.unwrap_or(self.timeout);
        loop {
            if let Some(Connected { client, scope }) = self.connected.as_ref().and_then(ProcessLocal::get) {
                let deadline = Instant::now() + timeout;
                return Ok(Calls {
                    client: client.with_timeout(timeout, Some(deadline)),
                    scope: scope.clone(),
                    timeout,
                    deadline,
                });
            }
            self.connected = Some(ProcessLocal::new(self.open()?));
        }
    }

    fn open(&mut self) -> Result<Connected, ConnectError> {
        self.sockets = Arc::default();
        if let Some(tls) = &self.tls {
            tls.check_files().map_err(ConnectError::System)?;
        }
        let client = self
            .new_client()
            .map_err(|error| ConnectError::Client(error.into()))?;
        let runtime = Runtime::start().map_err(ConnectError::System)?;
        let scope = Scope {
            closed: runtime.closed.clone(),
            runtime: Arc::new(runtime),
            name: "client",
        };
        Ok(Connected { client, scope })
    }

    fn new_client(&self) -> Result<Client, ClientError> {
        let sockets = self.sockets.clone();
        let dialer = self.tls.as_ref().map_or(Ok(Dialer::default()), Tls::dialer)?;
        let options = ClientOptions {
            dialer: dialer
                .with_ping_interval(PING_INTERVAL)
                .with_socket_observer(Arc::new(move |socket| sockets.record(socket))),
            credentials: self.credentials.clone(),
            ..ClientOptions::default()
        };
        Client::connect(&self.endpoints, options)
    }
}

impl Tls {
    /// Makes a missing file a `FileNotFoundError`.
    fn check_files(&self) -> std::io::Result<()> {
        for file in [&self.ca_file, &self.cert_file, &self.key_file]
            .into_iter()
            .flatten()
        {
            let named =
                |error: std::io::Error| std::io::Error::new(error.kind(), format!("{file:?}: {error}"));
            std::fs::read(file).map_err(named)?;
        }
        Ok(())
    }

    fn dialer(&self) -> Result<Dialer, ClientError> {
        Ok(Dialer::tls(TlsConnector::new(ConnectorOptions {
            trusted_ca_file: self.ca_file.clone(),
            client_cert: CertificateFiles::from_options(self.cert_file.clone(), self.key_file.clone()),
            ..ConnectorOptions::default()
        })?))
    }
}

fn check_endpoints(endpoints: &[String]) -> PyResult<()> {
    // Without the scheme, this loads no certificates.
    let addresses = endpoints.iter().map(|endpoint| strip_scheme(endpoint));
    let message = match Client::connect(addresses, ClientOptions::default()) {
        Err(ClientError::InvalidEndpoint { reason, .. }) if endpoints.is_empty() => reason,
        Err(ClientError::InvalidEndpoint { endpoint, reason }) => {
            format!(
                "invalid endpoint '{}': write it as host:port ({reason})",
                endpoint.escape_debug()
            )
        }
        _ => return Ok(()),
    };
    Err(PyValueError::new_err(message))
}

//! TLS setup for a node's ports and its connections to other members.

use nezha_config::{Config, PortTls};
use nezha_transport::{
    AcceptorOptions, AllowedNames, CertificateFiles, ConnectorOptions, Dialer, TlsAcceptor, TlsConnector,
    TlsError, self_signed,
};

/// Returns the host of `host:port` as certificates name it.
pub fn host_of(addr: &str) -> &str {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Returns the acceptor of a port with the address `advertised`; `None` without TLS.
pub fn acceptor(tls: &PortTls, advertised: &str) -> Result<Option<TlsAcceptor>, TlsError> {
    match tls {
        PortTls::Disabled => Ok(None),
        PortTls::SelfSigned => TlsAcceptor::fixed(&self_signed(&[host_of(advertised)])?).map(Some),
        PortTls::Files(options) => TlsAcceptor::new(options.clone()).map(Some),
    }
}

/// Returns the dialer for the peer ports of other members; `None` without TLS.
pub fn peer_dialer(config: &Config, peer_port: Option<TlsAcceptor>) -> Result<Option<Dialer>, TlsError> {
    let client_cert = config.etcd.peer_client_cert.clone();
    let options = match &config.peer_tls {
        PortTls::Disabled => return Ok(None),
        PortTls::SelfSigned => ConnectorOptions {
            insecure_skip_verify: true,
            ..ConnectorOptions::default()
        },
        PortTls::Files(options) => ConnectorOptions {
            trusted_ca_file: options.trusted_ca_file.clone(),
            client_cert: client_cert.or(Some(CertificateFiles {
                cert: options.cert_file.clone(),
                key: options.key_file.clone(),
            })),
            crl_file: options.crl_file.clone(),
            allowed_names: options.allowed_names.clone(),
            insecure_skip_verify: false,
        },
    };
    let connector = TlsConnector::new(options)?;
    Ok(peer_port.map(|port| Dialer::tls(connector.watched_by(port))))
}

/// Returns TLS of the metrics ports: the certificate of the client port. Under the name `kvd`, monitoring
/// needs no client certificate.
pub fn of_metrics(config: &Config) -> PortTls {
    match &config.client_tls {
        PortTls::Files(options) if !config.etcd.is_enabled => PortTls::Files(AcceptorOptions {
            trusted_ca_file: None,
            crl_file: None,
            allowed_names: AllowedNames::default(),
            ..options.clone()
        }),
        other => other.clone(),
    }
}

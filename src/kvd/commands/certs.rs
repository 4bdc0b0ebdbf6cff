//! `kvd certs`: creates and renews the certificates of members and users.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use clap::Args;
use nezha_config::name_problem;
use nezha_support::{outln, shell};
use nezha_transport::{ADMIN_NAME, Authority, CertificateFiles, MEMBER_NAME, is_host, member_options};

/// Options of `kvd certs`.
#[derive(Debug, Args)]
pub struct CertsOptions {
    /// Members, each with every host name and IP address that clients or other members use to reach it
    #[arg(value_name = "NAME=HOST,...", value_parser = parse_member)]
    members: Vec<MemberHosts>,
    /// Directory for the CA and certificates; created if missing
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Users to create client certificates for, in addition to root
    #[arg(long = "user", value_name = "NAME,...", value_delimiter = ',', value_parser = parse_name)]
    users: Vec<String>,
    /// Certificate lifetime in days
    #[arg(long, value_name = "N", default_value_t = 365)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=3650))]
    days: u64,
}

#[derive(Debug, Clone)]
struct MemberHosts {
    name: String,
    /// Host names and IP addresses without ports, separated by commas.
    hosts: String,
}

fn parse_name(name: &str) -> Result<String, String> {
    // The certificate of NAME-key would replace the key of NAME.
    if name == MEMBER_NAME || name.ends_with("-key") {
        return Err(format!(
            "{MEMBER_NAME} and names that end in -key are reserved; choose another name"
        ));
    }
    name_problem(name).map_or_else(|| Ok(name.to_owned()), Err)
}

fn parse_member(text: &str) -> Result<MemberHosts, String> {
    let parts = text
        .split_once('=')
        .filter(|(_, hosts)| hosts.split(',').all(is_host));
    let (name, hosts) = parts.ok_or("expected NAME=HOST,... without ports, and a space between members")?;
    let name = parse_name(name)?;
    let hosts = hosts.to_owned();
    Ok(MemberHosts { name, hosts })
}

/// Writes new certificates and keys, and prints the options that use them. Keeps an existing CA.
///
/// Errors: a file cannot be written; the CA is incomplete, or expires before the certificates.
pub fn write_certificates(options: &CertsOptions) -> anyhow::Result<()> {
    let [ca, members, users] = ["ca.pem", "members", "users"].map(|name| options.dir.join(name));
    for dir in [&members, &users] {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {} (--dir)", dir.display()))?;
    }
    let valid_until = SystemTime::now() + Duration::from_hours(24 * options.days);
    let authority = Authority::open(&options.dir, valid_until)?;
    for MemberHosts { name, hosts } in &options.members {
        let hosts: Vec<&str> = hosts.split(',').collect();
        let issued = authority.issue_until(MEMBER_NAME, &hosts, valid_until)?;
        let CertificateFiles { cert, key } = issued.write(&members, name)?;
        let files = Vec::from_iter(member_options(&cert, &key, &ca).iter().map(shell::word)).join(" ");
        outln!("Options of kvd for member {name}:\n  {files} --peer-cert-allowed-cn={MEMBER_NAME}");
    }
    for name in options.users.iter().map(String::as_str).chain([ADMIN_NAME]) {
        let CertificateFiles { cert, key } = authority
            .issue_until(name, &[], valid_until)?
            .write(&users, name)?;
        let [ca, cert, key] = [&ca, &cert, &key].map(|file| shell::word(file.display()));
        outln!("Options of kvctl for user {name}:\n  --cacert={ca} --cert={cert} --key={key}");
    }
    outln!(
        "Copy to each machine only the files in its options. Keep ca-key.pem secret.\n\
         The certificates expire at {}. Run this command again to renew them.",
        humantime::format_rfc3339_seconds(valid_until)
    );
    Ok(())
}

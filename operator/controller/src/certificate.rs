//! Validates the members' TLS certificate as clients would, using the parser that members use. The private key never
//! leaves this module.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use ringmaster_plan::observed::CertificateProblem;
use ringmaster_plan::{Timestamp, names};
use ringmaster_tls::{Authorities, Certificate, CertificateFiles, CertificateProblem as Found};

pub const CERTIFICATE: &str = "tls.crt";
pub const KEY: &str = "tls.key";
pub const CA: &str = "ca.crt";

/// Checks the Secret in a cluster's `tls.secretName`, which may be missing. `host` is the name at which clients reach
/// members.
pub(crate) fn check_secret(
    name: &str,
    secret: Option<&BTreeMap<String, ByteString>>,
    host: &str,
    now: Timestamp,
) -> Option<CertificateProblem> {
    let missing = |message| {
        let reason = "CertificateMissing".to_owned();
        Some(CertificateProblem { reason, message, is_tolerable: false })
    };
    let Some(secret) = secret else {
        return missing(format!("the Secret {name} in tls.secretName does not exist"));
    };
    let (Some(chain), Some(key)) = (secret.get(CERTIFICATE), secret.get(KEY)) else {
        return missing(format!("the Secret {name} in tls.secretName lacks {CERTIFICATE} or {KEY}"));
    };
    validate(&format!("the Secret {name}"), Certificate::parse(&chain.0, &key.0), host, now)
}

/// Checks the Secret that `tls.clientCertificates.caSecretName` names.
pub(crate) fn check_client_ca(name: &str, secret: Option<&BTreeMap<String, ByteString>>) -> Option<CertificateProblem> {
    let (reason, detail) = match secret.map(|secret| secret.get(CA)) {
        None => ("CertificateMissing", " does not exist".to_owned()),
        Some(None) => ("CertificateMissing", format!(" lacks {CA}")),
        Some(Some(bundle)) => {
            Authorities::parse(&bundle.0).err().map(|found| (found.reason(), format!(": {found}")))?
        }
    };
    let message = format!("the Secret {name} in tls.clientCertificates.caSecretName{detail}");
    Some(CertificateProblem { reason: reason.to_owned(), message, is_tolerable: false })
}

/// When the certificate in a TLS Secret expires.
pub fn expiry_of(secret: &BTreeMap<String, ByteString>) -> Option<Timestamp> {
    let certificate = Certificate::parse(&secret.get(CERTIFICATE)?.0, &secret.get(KEY)?.0).ok()?;
    Timestamp::from_second(i64::try_from(certificate.not_after_s).ok()?).ok()
}

/// Checks the certificate files of a member that runs on this machine.
pub fn check_files(files: &CertificateFiles, host: &str, now: Timestamp) -> Option<CertificateProblem> {
    let read = files.read().and_then(|(chain, key)| Certificate::parse(&chain, &key));
    validate(&files.certificate.display().to_string(), read, host, now)
}

fn validate(source: &str, read: Result<Certificate, Found>, host: &str, now: Timestamp) -> Option<CertificateProblem> {
    let now_s = u64::try_from(now.as_second()).unwrap_or(0);
    let problem = match read {
        // The certificate must also cover future members, whatever their numbers.
        Ok(certificate) => certificate.problem(&names::with_numbers(host), now_s)?,
        Err(problem) => problem,
    };
    let detail = match &problem {
        Found::LacksName { named, .. } => {
            let wildcard = host.split_once('.').filter(|(first, _)| names::with_numbers(first) != *first);
            let wanted = wildcard.map_or_else(|| host.to_owned(), |(_, domain)| format!("*.{domain}"));
            format!("the certificate must be valid for {wanted}, but is valid for {named}")
        }
        _ => problem.to_string(),
    };
    Some(CertificateProblem {
        reason: problem.reason().to_owned(),
        message: format!("{source}: {detail}"),
        is_tolerable: matches!(problem, Found::LacksName { .. }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "sessions-{member}-0.sessions-members.shop.svc";

    fn problem_for(names: &[&str], lines: &[(&str, &str)]) -> (String, String) {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let generated = rcgen::generate_simple_self_signed(names).unwrap();
        let entries = [(CERTIFICATE, generated.cert.pem()), (KEY, generated.signing_key.serialize_pem())];
        let mut secret = BTreeMap::from(entries.map(|(key, text)| (key.to_owned(), ByteString(text.into_bytes()))));
        for (key, text) in lines {
            secret.insert((*key).to_owned(), ByteString(text.as_bytes().to_vec()));
        }
        let problem = check_secret("tls", Some(&secret), HOST, Timestamp::now());
        problem.map(|problem| (problem.reason, problem.message)).unwrap_or_default()
    }

    #[test]
    fn a_missing_or_wrong_client_ca_is_named() {
        let generated = rcgen::generate_simple_self_signed(Vec::new()).unwrap();
        let checked =
            |key: &str, text: String| check_client_ca("ca", Some(&[(key.to_owned(), ByteString(text.into()))].into()));
        assert_eq!(checked(CA, generated.cert.pem()), None);
        assert!(checked(CERTIFICATE, generated.cert.pem()).unwrap().message.ends_with("lacks ca.crt"));
        assert!(checked(CA, generated.signing_key.serialize_pem()).unwrap().message.contains("only a key"));
        assert_eq!(check_client_ca("ca", None).unwrap().reason, "CertificateMissing");
    }

    #[test]
    fn a_certificate_must_cover_future_members() {
        assert_eq!(problem_for(&["sessions", "*.sessions-members.shop.svc"], &[]), Default::default());
        let (reason, message) = problem_for(&["sessions", "sessions-1-0.sessions-members.shop.svc"], &[]);
        assert_eq!(reason, "CertificateLacksName");
        assert_eq!(
            message,
            "the Secret tls: the certificate must be valid for *.sessions-members.shop.svc, but is valid for sessions, sessions-1-0.sessions-members.shop.svc"
        );
    }

    #[test]
    fn a_certificate_that_has_expired_is_not_tolerated() {
        let generated = rcgen::generate_simple_self_signed(vec!["*.sessions-members.shop.svc".to_owned()]).unwrap();
        let read =
            Certificate::parse(generated.cert.pem().as_bytes(), generated.signing_key.serialize_pem().as_bytes())
                .unwrap();
        let later = Timestamp::from_second(i64::try_from(read.not_after_s).unwrap() + 3 * 86_400).unwrap();
        let problem = validate("it", Ok(read), HOST, later).unwrap();
        assert_eq!((&*problem.reason, problem.is_tolerable), ("CertificateExpired", false));
        assert!(problem.message.contains("expired"), "{}", problem.message);
    }

    #[test]
    fn the_expiry_of_a_certificate_is_read_from_its_secret() {
        let mut params = rcgen::CertificateParams::default();
        let key = rcgen::KeyPair::generate().unwrap();
        params.not_after = rcgen::date_time_ymd(2031, 5, 1);
        let entries = [(CERTIFICATE, params.self_signed(&key).unwrap().pem()), (KEY, key.serialize_pem())];
        let secret = BTreeMap::from(entries.map(|(key, text)| (key.to_owned(), ByteString(text.into_bytes()))));
        assert_eq!(expiry_of(&secret), Some("2031-05-01T00:00:00Z".parse().unwrap()));
        assert_eq!(expiry_of(&BTreeMap::new()), None);
    }

    #[test]
    fn one_wildcard_covers_the_addresses_of_all_shards() {
        let generated = rcgen::generate_simple_self_signed(vec!["*.shop.svc".to_owned()]).unwrap();
        let parsed =
            || Certificate::parse(generated.cert.pem().as_bytes(), generated.signing_key.serialize_pem().as_bytes());
        let problem_in =
            |namespace| validate("it", parsed(), &names::host_of_address("sessions", namespace), Timestamp::now());
        assert_eq!(problem_in("shop"), None);
        assert_eq!(
            problem_in("games").unwrap().message,
            "it: the certificate must be valid for *.games.svc, but is valid for *.shop.svc"
        );
    }

    #[test]
    fn a_problem_with_a_secret_is_reported_without_its_contents() {
        let (reason, message) = problem_for(&["sessions"], &[(KEY, "-----BEGIN PRIVATE KEY-----\nhunter2\n")]);
        assert_eq!(reason, "CertificateUnreadable");
        assert!(message.contains("the key cannot be read") && !message.contains("hunter2"), "{message}");
        let other = rcgen::generate_simple_self_signed(Vec::new()).unwrap().signing_key.serialize_pem();
        assert_eq!(problem_for(&["sessions"], &[(KEY, &other)]).0, "CertificateMismatched");
        let missing = |secret| check_secret("tls", secret, HOST, Timestamp::now()).unwrap();
        assert_eq!(missing(None).message, "the Secret tls in tls.secretName does not exist");
        assert_eq!(missing(Some(&BTreeMap::new())).reason, "CertificateMissing");
    }
}

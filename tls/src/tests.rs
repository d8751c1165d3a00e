use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, SanType, date_time_ymd};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::UnixTime;

use crate::{Authorities, Certificate, CertificateProblem, UserField};

/// Marked as a CA, like the output of `openssl req -x509`.
fn self_signed() -> (rcgen::Certificate, KeyPair) {
    let mut params = CertificateParams::new(["s3.test".to_owned(), "other.test".to_owned()]).unwrap();
    params.subject_alt_names.push(SanType::URI("spiffe://test/shop".try_into().unwrap()));
    params.distinguished_name.push(DnType::CommonName, "shop");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2030, 1, 1));
    let key = KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap(), key)
}

#[test]
fn files_are_read_as_editors_and_shells_leave_them() {
    let (own, key) = self_signed();
    let (issuer, _) = self_signed();
    let forms: [fn(&str) -> Vec<u8>; 8] = [
        |text| format!("\u{feff}{text}").into(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| format!("Bag Attributes\n  friendlyName: café\n{text}").into(),
        |text| text.replace('\n', "\r\n").into(),
        |text| text.replace('\n', " \t\n    ").into(),
        |text| text.replace('\n', " ").into(),
        |text| text.replace('\n', "\\n").into(),
        |text| text.replace("-\n-", "--").into(),
    ];
    for (number, form) in forms.into_iter().enumerate() {
        let file = form(&[issuer.pem(), key.serialize_pem(), own.pem()].concat());
        let chain = Certificate::parse(&file, &file).map(|read| read.key.cert.clone());
        assert_eq!(chain, Ok(vec![own.der().clone(), issuer.der().clone()]), "form {number}");
    }
    assert!(Certificate::parse(own.der(), key.serialized_der()).unwrap().matches_host("s3.test"));
    assert_eq!(Certificate::parse(issuer.der(), key.serialized_der()).err(), Some(CertificateProblem::Mismatched));
}

#[test]
fn the_error_for_a_wrong_file_describes_its_contents() {
    let (own, key) = self_signed();
    let own = own.pem();
    let key = key.serialize_pem();
    for (chain, key, cause) in [
        (&*key, &*own, "swapped"),
        (&own, &own, "only a certificate"),
        ("\n", &key, "empty"),
        (&own[..200], &key, "cut off"),
        (&own, &key[..100], "cut off"),
        ("LS0tLS1CRUdJTiBDRVJU", &key, "base64-encoded twice"),
        (&own.replace("CERTIFICATE", "CERTIFICATE REQUEST"), &key, "signing request"),
        (&own, &key.replace("PRIVATE", "ENCRYPTED PRIVATE"), "passphrase"),
    ] {
        let message = Certificate::parse(chain.as_bytes(), key.as_bytes()).unwrap_err().to_string();
        assert!(message.contains(cause), "{cause}: {message}");
    }
    let archive = [0x30, 0x82, 9, 0, 2, 1, 3, 0x30, 0x82, 8, 0];
    assert!(Certificate::parse(own.as_bytes(), &archive).unwrap_err().to_string().contains("PKCS #12"));
}

#[test]
fn a_server_certificate_in_the_bundle_is_trusted_for_its_names_and_dates() {
    let (given, _) = self_signed();
    let (other, _) = self_signed();
    let authorities = Authorities::parse(given.pem().as_bytes()).unwrap();
    let verify = |certificate: &rcgen::Certificate, name: &'static str, year: u64| {
        let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
        let verified = authorities.verify_server_cert(certificate.der(), &[], &name.try_into().unwrap(), &[], now);
        verified.map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(verify(&given, "s3.test", 2025), Ok(()));
    assert!(verify(&given, "elsewhere.test", 2025).unwrap_err().contains("not valid for name"));
    assert!(verify(&given, "s3.test", 2019).unwrap_err().contains("NotValidYet"));
    assert!(verify(&given, "s3.test", 2031).unwrap_err().contains("Expired"));
    assert!(verify(&other, "s3.test", 2025).unwrap_err().contains("marked as a CA"));
}

#[test]
fn only_the_chosen_field_names_users() {
    let (certificate, _) = self_signed();
    let values = |field: &str| field.parse::<UserField>().unwrap().values(certificate.der());
    assert_eq!(values("CN"), ["shop"]);
    assert_eq!(values("URI"), ["spiffe://test/shop"]);
    assert_eq!(values("DNS"), ["s3.test", "other.test"]);
}

/// Cuts, flips or splices a file up to three times.
fn mutated(file: &[u8], mut seed: u64) -> Vec<u8> {
    let mut below = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    };
    let mut bytes = file.to_vec();
    for _ in 0..=below(3) {
        let at = below(bytes.len());
        match below(5) {
            0 => bytes.truncate(at + 1),
            1 => drop(bytes.splice(at..at, file.iter().copied().skip(below(file.len())).take(below(80)))),
            _ => bytes[at] ^= 1 << below(8),
        }
    }
    bytes
}

#[test]
fn damaged_files_cause_no_panic_and_no_message_quotes_the_key() {
    let (own, key) = self_signed();
    let both = key.serialize_pem() + &own.pem();
    let secret_line = both.lines().nth(2).unwrap();
    let files = [both.as_bytes(), own.der(), key.serialized_der()];
    let mut accepted = 0;
    for (seed, file) in (0..1_500).zip(files.iter().cycle()) {
        let bytes = mutated(file, seed);
        let read = std::panic::catch_unwind(|| {
            drop([UserField::CommonName, UserField::Uri, UserField::Dns].map(|field| field.values(&bytes)));
            [
                Certificate::parse(&bytes, files[2]).map(|read| drop(read.problem("s3.test", 1_750_000_000))),
                Certificate::parse(files[1], &bytes).map(drop),
                Authorities::parse(&bytes).and_then(|read| read.client_verifier(true)).map(drop),
            ]
        });
        // The key is new in each run, so the seed alone would not reproduce a failure.
        assert!(read.is_ok(), "{bytes:?}");
        for outcome in read.unwrap() {
            match outcome {
                Ok(()) => accepted += 1,
                Err(problem) => assert!(!problem.to_string().contains(&secret_line[..16]), "{problem}"),
            }
        }
    }
    assert!((100..4_000).contains(&accepted), "the mutations reach both outcomes: {accepted} were accepted");
}

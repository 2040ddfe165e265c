//! `restapi.ciphers`: parses an OpenSSL cipher list and selects the supported suites, in order of preference.

use super::problem::Invalid;

/// A parsed cipher list.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CipherList {
    /// IANA numbers of the selected suites in order of preference.
    pub(crate) suites: Vec<u16>,
    /// Entries that have no effect here: they select no supported suite, or are directives such as `@STRENGTH`.
    pub(crate) without_effect: Vec<String>,
}

/// A supported cipher suite: its IANA number and OpenSSL's name.
#[derive(Clone, Copy, PartialEq)]
struct Suite(u16, &'static str);

/// In the default order of preference.
const SUITES: [Suite; 9] = [
    Suite(0x1302, "TLS_AES_256_GCM_SHA384"),
    Suite(0x1301, "TLS_AES_128_GCM_SHA256"),
    Suite(0x1303, "TLS_CHACHA20_POLY1305_SHA256"),
    Suite(0xc02c, "ECDHE-ECDSA-AES256-GCM-SHA384"),
    Suite(0xc02b, "ECDHE-ECDSA-AES128-GCM-SHA256"),
    Suite(0xcca9, "ECDHE-ECDSA-CHACHA20-POLY1305"),
    Suite(0xc030, "ECDHE-RSA-AES256-GCM-SHA384"),
    Suite(0xc02f, "ECDHE-RSA-AES128-GCM-SHA256"),
    Suite(0xcca8, "ECDHE-RSA-CHACHA20-POLY1305"),
];

impl Suite {
    fn is_1_3(&self) -> bool {
        self.1.starts_with("TLS_")
    }

    /// IANA's name of a suite of TLS 1.2.
    fn standard_name(&self) -> String {
        let name = self
            .1
            .replace("-AES", "-WITH-AES-")
            .replace("CHACHA20-POLY1305", "WITH-CHACHA20-POLY1305-SHA256");
        format!("TLS_{}", name.replace('-', "_"))
    }

    /// Whether `word` is OpenSSL's name for it, its standard name, or one of OpenSSL's groups that contains it. Suites of TLS 1.3
    /// are only in `TLSv1.3` and in the groups of all suites.
    fn is(&self, word: &str) -> bool {
        let name = self.1;
        match word.to_ascii_uppercase().as_str() {
            "ALL" | "DEFAULT" | "HIGH" | "FIPS" => true,
            word if word == name => true,
            word if self.is_1_3() => word == "TLSV1.3",
            "TLSV1.2" | "ECDHE" | "EECDH" | "KECDHE" | "KEECDH" | "ECDH" | "AEAD" => true,
            "ECDSA" | "AECDSA" => name.contains("-ECDSA-"),
            "ARSA" => name.contains("-RSA-"),
            "AESGCM" => name.contains("-GCM-"),
            part @ ("AES" | "AES128" | "AES256" | "CHACHA20") => name.contains(part),
            word => word == self.standard_name(),
        }
    }
}

/// Parses a list. As in OpenSSL, a list that names no suite of TLS 1.3 affects only TLS 1.2; one that names only suites of TLS
/// 1.3 disables TLS 1.2. An unknown name selects nothing.
///
/// # Errors
/// The list leaves no usable suite; the message has the supported names.
pub(crate) fn parse(list: &str) -> Result<CipherList, Invalid> {
    let mut chosen = Vec::new();
    let mut banned = Vec::new();
    let mut without_effect = Vec::new();
    let mut wants_1_2 = false;
    let mut wants_1_3 = false;
    let words = list.split([':', ',', ' ', ';']).map(str::trim);
    for word in words.filter(|word| !word.is_empty()) {
        // Names joined by `+` select the suites that belong to all of them.
        let name = word.trim_start_matches(['!', '-', '+']);
        let is_selected = |suite: &Suite| name.split('+').all(|part| suite.is(part));
        let mut found: Vec<Suite> = SUITES.into_iter().filter(is_selected).collect();
        match word.chars().next() {
            Some('@') => without_effect.push(word.to_owned()),
            Some('!') => banned.extend(found),
            Some('-') => chosen.retain(|suite| !is_selected(suite)),
            Some('+') => chosen.sort_by_key(is_selected),
            _ => {
                let only_1_3 = !found.is_empty() && found.iter().all(Suite::is_1_3);
                wants_1_3 |= only_1_3;
                wants_1_2 |= !only_1_3;
                if found.is_empty() {
                    without_effect.push(name.to_owned());
                }
                found.retain(|suite| !chosen.contains(suite));
                chosen.extend(found);
            }
        }
    }
    // The suites of TLS 1.3 come first: all that are not excluded, unless some are named.
    let newer = if wants_1_3 { &chosen[..] } else { &SUITES };
    let older = chosen.iter().filter(|suite| !suite.is_1_3());
    let mut suites: Vec<&Suite> = newer.iter().filter(|suite| suite.is_1_3()).chain(older).collect();
    suites.retain(|suite| !banned.contains(*suite));
    if wants_1_2 && suites.iter().all(|suite| suite.is_1_3()) {
        let why = "selects no supported TLS 1.2 cipher suite";
        return Err(Invalid(format!("\"{list}\" {why}. Hint: {}", supported())));
    }
    if suites.is_empty() {
        return Err(Invalid(format!(
            "excludes all cipher suites. Hint: {}",
            supported()
        )));
    }
    Ok(CipherList {
        suites: suites.iter().map(|suite| suite.0).collect(),
        without_effect,
    })
}

/// The sentence that lists the supported names.
pub(crate) fn supported() -> String {
    let names = SUITES.map(|suite| suite.1).join(", ");
    format!("the supported cipher suites are {names}, and OpenSSL aliases for them, such as ECDHE+AESGCM")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL_1_3: [u16; 3] = [0x1302, 0x1301, 0x1303];

    fn suites(list: &str) -> Vec<u16> {
        parse(list)
            .unwrap_or_else(|error| panic!("{list}: {error}"))
            .suites
    }

    fn after_1_3(older: &[u16]) -> Vec<u16> {
        [&ALL_1_3[..], older].concat()
    }

    #[test]
    fn accepted_spellings() {
        // The example in Patroni's documentation.
        let parsed = parse(
            "ECDHE-RSA-AES256-GCM-SHA384:DHE-RSA-AES256-GCM-SHA384:ECDHE-RSA-AES128-GCM-SHA256:\
             DHE-RSA-AES128-GCM-SHA256:!SSLv1:!SSLv2:!SSLv3:!TLSv1:!TLSv1.1",
        )
        .unwrap();
        assert_eq!(parsed.suites, after_1_3(&[0xc030, 0xc02f]));
        assert_eq!(
            parsed.without_effect,
            ["DHE-RSA-AES256-GCM-SHA384", "DHE-RSA-AES128-GCM-SHA256"]
        );
        assert_eq!(
            suites("EECDH+AESGCM:EDH+AESGCM"),
            after_1_3(&[0xc02c, 0xc02b, 0xc030, 0xc02f])
        );
        assert_eq!(
            suites("HIGH:!aNULL:!MD5:!3DES"),
            after_1_3(&[0xc02c, 0xc02b, 0xcca9, 0xc030, 0xc02f, 0xcca8])
        );
        assert_eq!(
            suites("ALL:-AES128:!CHACHA20:+aECDSA:@STRENGTH"),
            after_1_3(&[0xc030, 0xc02c])
        );
        assert_eq!(
            suites("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"),
            after_1_3(&[0xc02f])
        );
    }

    #[test]
    fn each_tls_version_is_restricted_by_its_own_suite_names() {
        assert_eq!(suites("TLS_AES_256_GCM_SHA384"), [0x1302]);
        assert_eq!(
            suites("TLS_AES_128_GCM_SHA256:ECDHE-RSA-AES128-GCM-SHA256"),
            [0x1301, 0xc02f]
        );
        assert_eq!(suites("aRSA+CHACHA20:!TLSv1.3"), [0xcca8]);
        assert_eq!(suites("!TLS_CHACHA20_POLY1305_SHA256"), [0x1302, 0x1301]);
    }

    #[test]
    fn unusable_cipher_lists_are_reported() {
        for (list, expected) in [
            (
                "ECDHE-RSA-AES256-GCM-SHA348",
                "selects no supported TLS 1.2 cipher suite",
            ),
            (
                "DHE-RSA-AES256-GCM-SHA384",
                "selects no supported TLS 1.2 cipher suite. Hint: the supported cipher suites are TLS_",
            ),
            ("HIGH:!aRSA:!aECDSA", "selects no supported TLS 1.2 cipher suite"),
            (
                "!ALL",
                "excludes all cipher suites. Hint: the supported cipher suites are",
            ),
            ("modern", "selects no supported TLS 1.2 cipher suite"),
        ] {
            let error = parse(list).unwrap_err();
            assert!(error.0.contains(expected), "{list}: {error}");
        }
    }
}

//! `[[rail]]`: a server's endpoints in addition to `listen`.

use std::net::SocketAddr;

use bb_proto::{Rail, RailProtocol, RailTraffic};
use bb_transport::encryption::Encryption;
use bb_transport::host_port;
use serde::Deserialize;
use toml::Spanned;

use super::check::{Validator, is_unicast};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawRail {
    address: Spanned<String>,
    protocol: Spanned<String>,
    traffic: Option<Spanned<String>>,
    trusted: Option<Spanned<bool>>,
}

impl Validator<'_> {
    pub(super) fn rails(&mut self, raw: &[RawRail], listen: &str) -> Vec<Rail> {
        let mut rails: Vec<Rail> = Vec::new();
        for (at, one) in raw.iter().enumerate() {
            let text = format!("a server has at most {} rails", Rail::PER_NODE_MAX);
            self.require(&one.address, at != Rail::PER_NODE_MAX, text);
            let Some(rail) = self.rail(one) else { continue };
            let same =
                |other: &Rail| other.address == rail.address && other.protocol == rail.protocol;
            self.require(&one.address, !rails.iter().any(same), "this rail is listed twice");
            let is_listen = rail.protocol() == RailProtocol::Tcp && rail.address == listen;
            let text = "`listen` already accepts TCP at this address; remove this rail";
            self.require(&one.address, !is_listen, text);
            rails.push(rail);
        }
        rails
    }

    /// True if all verbs rails are marked as trusted.
    pub(super) fn trusts_verbs(&mut self, raw: &[RawRail], encryption: Encryption) -> bool {
        let mut trusts_all = true;
        for rail in raw {
            let is_trusted = rail.trusted.as_ref().is_some_and(|it| *it.get_ref());
            if RailProtocol::from_name(rail.protocol.get_ref().trim()) == Some(RailProtocol::Verbs)
            {
                let text = "a verbs rail is never encrypted; add trusted = true to it if the site \
                            trusts its fabric, or use protocol = \"tcp\"";
                self.require(&rail.protocol, is_trusted || !encryption.is_required(), text);
                trusts_all &= is_trusted;
            } else if let Some(trusted) = &rail.trusted {
                let text = "only a verbs rail can be trusted; a TCP rail follows `encryption`";
                self.require(trusted, !is_trusted, text);
            }
        }
        trusts_all
    }

    fn rail(&mut self, raw: &RawRail) -> Option<Rail> {
        let address = host_port::parse(raw.address.get_ref()).ok();
        let address = address.and_then(|text| text.parse::<SocketAddr>().ok());
        let address = address.filter(|at| is_unicast(at.ip()));
        let text = "a rail's address must be the IP address of one interface and an optional \
                    port, such as \"10.1.0.11:7400\"";
        self.require(&raw.address, address.is_some(), text);
        let protocol = RailProtocol::from_name(raw.protocol.get_ref().trim());
        self.require(&raw.protocol, protocol.is_some(), "protocol must be \"verbs\" or \"tcp\"");
        let traffic = raw.traffic.as_ref().map_or(Some(RailTraffic::All), |name| {
            let traffic = RailTraffic::from_name(name.get_ref().trim());
            let text = "traffic must be \"all\", \"clients\" or \"servers\"";
            self.require(name, traffic.is_some(), text);
            traffic
        });
        Some(Rail::new(address?.to_string(), protocol?, traffic?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    /// The rails start at line 9.
    fn parse(rails: &[(&str, &str)]) -> Result<Config, Vec<(usize, String)>> {
        let mut text = "[node]\nlisten = \"10.0.0.1:7400\"\n[log]\npath = \"/l\"\n[[device]]\n\
                        path = \"/d\"\n[bfs]\npath = \"/b\"\n"
            .to_owned();
        for (address, rest) in rails {
            text += &format!("[[rail]]\naddress = \"{address}\"\n{rest}\n");
        }
        Config::parse(&text)
    }

    #[test]
    fn a_verbs_rail_may_share_its_address_with_tcp() {
        let rails = [
            ("10.0.0.1:7400", "protocol = \"Verbs\"\ntrusted = true"),
            ("[2001:DB8::1]:7", "protocol = \"tcp\"\ntraffic = \"servers\""),
        ];
        let expected = [
            Rail::new("10.0.0.1:7400", RailProtocol::Verbs, RailTraffic::All),
            Rail::new("[2001:db8::1]:7", RailProtocol::Tcp, RailTraffic::Servers),
        ];
        assert_eq!(parse(&rails).unwrap().rails, expected);
    }

    #[test]
    fn required_encryption_needs_authentication_and_trusted_verbs_rails() {
        let with = |rail: &str, auth: &str| {
            let config = parse(&[("10.1.0.1:1", &format!("{rail}\n[auth]\n{auth}"))]);
            config
                .map(|it| (it.auth.encryption, it.auth.trusts_verbs))
                .map_err(|mut all| all.remove(0).1)
        };
        let (verbs, trusted) = ("protocol = 'verbs'", "protocol = 'verbs'\ntrusted = true");
        let required = "method = 'munge'\nencryption = 'Required'";
        assert_eq!(with(trusted, required), Ok((Encryption::Required, true)));
        assert_eq!(with(verbs, "encryption = 'preferred'"), Ok((Encryption::Preferred, false)));
        assert_eq!(with(verbs, "method = 'none'"), Ok((Encryption::Off, false)));
        assert_eq!(with(trusted, ""), Ok((Encryption::Unset, true)));
        for (rail, auth, text) in [
            (verbs, required, "add trusted = true"),
            (verbs, "", "add trusted = true"),
            (trusted, "method = 'none'\nencryption = 'required'", "needs authentication"),
            (trusted, "encryption = 'on'", "must be"),
            ("protocol = 'tcp'\ntrusted = true", required, "only a verbs rail"),
        ] {
            assert!(with(rail, auth).is_err_and(|why| why.contains(text)), "{text}");
        }
    }

    #[test]
    fn a_bad_rail_is_reported_with_its_line() {
        let verbs = "protocol = \"verbs\"\ntrusted = true";
        let cases: [(&[_], _, _); 6] = [
            (&[("ib0", verbs)], 10, "IP address"),
            (&[("0.0.0.0:7400", verbs)], 10, "IP address"),
            (&[("10.1.0.1:1", "protocol = \"ofi\"")], 11, "\"verbs\" or \"tcp\""),
            (&[("10.1.0.1:1", "protocol = \"tcp\"\ntraffic = \"x\"")], 12, "\"clients\""),
            (&[("10.0.0.1:7400", "protocol = \"tcp\"")], 10, "`listen` already"),
            (&[("10.1.0.1:1", verbs), ("10.1.0.1:1", verbs)], 14, "twice"),
        ];
        for (rails, line, text) in cases {
            let errors = parse(rails).unwrap_err();
            assert!(
                errors.len() == 1 && errors[0].0 == line && errors[0].1.contains(text),
                "{errors:?}"
            );
        }
    }
}

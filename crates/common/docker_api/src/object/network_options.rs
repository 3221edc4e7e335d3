//! Accepts the loose network requests that Docker accepts, by rewriting them into strict ones.
//!
//! Only settings that have no effect in Docker either are dropped, and each of them gets a warning.

use types::labels::{LabelObject, respell};
use types::{NetworkSpec, local_option as option, parse_switch};

use super::NetworkRequest;

impl NetworkRequest {
    /// Rewrites the request, and returns a warning for each setting that has no effect.
    pub fn normalize(&mut self) -> Vec<String> {
        self.normalize_values();
        let mut warnings = Vec::new();
        if self.driver == "overlay" {
            let unused = self.options.extract_if(.., |key, _| !is_meant_for_overlay(key));
            warnings.extend(unused.map(|(key, _)| {
                format!("option {key} is ignored, because overlay networks don't use it")
            }));
        }
        let has_ipv6 = self.enable_ipv6 == Some(true);
        let Some(ipam) = &mut self.ipam else { return warnings };
        let unused = ipam.options.as_ref().filter(|_| ipam.is_default());
        warnings.extend(unused.into_iter().flatten().map(|(key, _)| {
            format!("IPAM option {key} is ignored, because the default driver has no options")
        }));
        let is_v6 = |subnet: &str| subnet.parse::<ipnet::Ipv6Net>().is_ok();
        let unused = ipam.config.extract_if(.., |pool| !has_ipv6 && is_v6(&pool.subnet));
        warnings.extend(unused.map(|pool| {
            format!("subnet {} is ignored, because IPv6 is off: add --ipv6 to use it", pool.subnet)
        }));
        warnings
    }

    /// Gives a bridge network the daemon's address families, unless the request chooses its own.
    pub fn apply_default_families(&mut self, defaults: &types::daemon::NetworkDefaults) {
        let is_bridge = matches!(self.driver.as_str(), "" | "default" | "bridge");
        let has_config = self.config_from.as_ref().is_some_and(|it| !it.network.is_empty());
        if !is_bridge || has_config || self.config_only {
            return;
        }

        if defaults.bridge_ipv6 && !self.options.contains_key(option::ENABLE_IPV6) {
            self.enable_ipv6.get_or_insert(true);
        }
        if defaults.bridge_without_ipv4 && !self.options.contains_key(option::ENABLE_IPV4) {
            self.enable_ipv4.get_or_insert(false);
        }
    }

    fn normalize_values(&mut self) {
        let switches = [
            option::MASQUERADE,
            option::ENABLE_ICC,
            option::ENABLE_IPV4,
            option::ENABLE_IPV6,
            option::INHIBIT_IPV4,
            option::DEFAULT_BRIDGE,
            NetworkSpec::ENCRYPTED,
            NetworkSpec::OVERLAP,
            NetworkSpec::DSR,
        ];
        for (_, value) in self.options.iter_mut().filter(|(key, _)| switches.contains(&&***key)) {
            match value.as_str() {
                "1" | "t" | "T" | "TRUE" | "True" => *value = "true".to_owned(),
                "0" | "f" | "F" | "FALSE" | "False" => *value = "false".to_owned(),
                text => *value = parse_switch(text).map_or(text.to_owned(), |it| it.to_string()),
            }
        }
        respell(LabelObject::Network, &mut self.labels, None);
        // Version 3 of the Compose format had no other way to turn on IPv6.
        if self.options.get(option::ENABLE_IPV6).is_some_and(|value| value == "true") {
            self.enable_ipv6 = Some(true);
        }
        // Zero asks for the default.
        self.options.retain(|key, value| key != NetworkSpec::MTU || value != "0");
    }
}

/// A misspelled `encrypted` stays in the request and is rejected, since ignoring it would leave
/// traffic in the clear.
fn is_meant_for_overlay(key: &str) -> bool {
    let lower = key.to_ascii_lowercase();
    let is_close_to_encrypted = strsim::damerau_levenshtein(&lower, NetworkSpec::ENCRYPTED) <= 3;
    NetworkSpec::OVERLAY_OPTIONS.contains(&key)
        || is_close_to_encrypted
        || ["crypt", "secure"].iter().any(|word| lower.contains(word))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn normalized(request: serde_json::Value) -> (NetworkSpec, Vec<String>) {
        let mut request: NetworkRequest = crate::decode_value(request).unwrap();
        let warnings = request.normalize();
        (request.spec().unwrap(), warnings)
    }

    #[test]
    fn settings_without_an_effect_are_dropped_with_a_warning() {
        let (spec, warnings) = normalized(json!({
            "Name": "n",
            "Driver": "overlay",
            "Options": { "note": "mine", NetworkSpec::MTU: "0", "encrypted": "" },
            "IPAM": {
                "Options": { "a": "b" },
                "Config": [{ "Subnet": "10.1.0.0/24" }, { "Subnet": "fd00:1::/64" }],
            },
        }));
        assert_eq!(types::validate_network_spec(&spec), Ok(()));
        assert!(spec.is_encrypted() && spec.ipam.len() == 1, "{spec:?}");
        for (warning, subject) in warnings.iter().zip(["option note", "IPAM option a", "fd00:1::"])
        {
            assert!(warning.contains(subject), "{warnings:?}");
        }
        assert_eq!(warnings.len(), 3);
        assert_eq!(spec.plugins.ipam_options["a"], "b");
    }

    #[test]
    fn a_misspelled_request_for_encryption_is_still_rejected() {
        for key in ["encrypt", "Encrypted", "encyrpted", "secure", "com.example.encryption"] {
            let request = json!({ "Name": "n", "Driver": "overlay", "Options": { key: "true" } });
            assert!(types::validate_network_spec(&normalized(request).0).is_err(), "{key}");
        }
    }

    #[test]
    fn on_and_off_have_their_effect() {
        for (word, is_on) in [("on", true), ("off", false)] {
            let (spec, _) = normalized(json!({
                "Name": "n",
                "Driver": "overlay",
                "Options": { "encrypted": word },
                "Labels": { "shoal.shared": word },
            }));
            assert_eq!(types::validate_network_spec(&spec), Ok(()));
            assert_eq!([spec.is_encrypted(), types::labels::is_shared(&spec.labels)], [is_on; 2]);
        }
    }

    #[test]
    fn switches_are_read_as_go_reads_them() {
        let options = json!({ option::ENABLE_ICC: "False", option::ENABLE_IPV6: "1" });
        let (spec, warnings) = normalized(json!({ "Name": "n", "Options": options }));
        assert_eq!((spec.options[option::ENABLE_ICC].as_str(), spec.ipv6), ("false", true));
        assert_eq!((types::validate_local_network_spec(&spec), warnings), (Ok(()), Vec::new()));
    }
}

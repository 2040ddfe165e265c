//! Finds the configuration of vip-manager, which removes the virtual IP from every node when Patroni's leader key disappears.

use std::collections::BTreeMap;
use std::path::Path;

/// The directories in which its packages and common installers put their files.
const DIRS: [&str; 4] = ["etc/default", "etc/sysconfig", "etc/patroni", "etc/vip-manager"];

/// One task for each of its files below `root`.
pub(super) fn to_do(root: &Path) -> Vec<String> {
    let files = DIRS
        .iter()
        .flat_map(|dir| root.join(dir).read_dir().into_iter().flatten().flatten());
    let mut tasks: Vec<String> = files
        .map(|entry| entry.path())
        .filter(|path| {
            path.to_string_lossy().contains("vip-manager") || path.extension().is_some_and(|end| end == "vip")
        })
        .filter(|path| path.is_file())
        .filter_map(|path| {
            let task = std::fs::read_to_string(&path).map_or_else(
                |why| {
                    Some(format!(
                        "has a file that could not be read: {why}. Hint: run `matriarch migrate` as root"
                    ))
                },
                |text| task(&text),
            )?;
            Some(format!("vip-manager ({}) {task}", path.display()))
        })
        .collect();
    tasks.sort();
    tasks
}

/// Reads its YAML file or its environment file.
fn task(text: &str) -> Option<String> {
    let setting = |line: &str| {
        let (key, value) = line.split('#').next()?.split_once([':', '='])?;
        let key = key.trim().to_ascii_lowercase().replace('_', "-");
        let value = value.trim().trim_matches(['"', '\'']);
        (!value.is_empty()).then(|| (key.trim_start_matches("vip-").to_owned(), value.to_owned()))
    };
    let settings: BTreeMap<_, _> = text.lines().filter_map(setting).collect();
    let get = |keys: [&str; 2]| keys.iter().find_map(|key| settings.get(*key)).map(String::as_str);
    // From version 2.6 on it can ask the REST API, which stays.
    if get(["dcs-type", "type"]) == Some("patroni") {
        return None;
    }
    let address = settings.get("ip")?;
    let interface =
        get(["interface", "iface"]).map_or_else(String::new, |name| format!(", interface: {name}"));
    Some(format!(
        "would remove {address} from every node when Patroni stops. Add `vip: {{address: '{address}/{}'{interface}}}` to the new file, and \
         stop vip-manager as docs/from-patroni.md#other-readers-of-the-store describes",
        get(["netmask", "mask"]).unwrap_or("PREFIX")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_yield_a_vip_section_unless_the_rest_api_is_used() {
        for text in [
            "# ip: 10.9.9.9\nip: 10.0.0.100 # the address\nnetmask: 24\ninterface: eth0\ndcs-type: etcd\n",
            "VIP_IP=\"10.0.0.100\"\nVIP_MASK=24\nVIP_IFACE=eth0\nVIP_ENDPOINT=http://10.0.0.11:2379\n",
        ] {
            assert!(
                task(text)
                    .unwrap()
                    .contains("`vip: {address: '10.0.0.100/24', interface: eth0}`"),
                "{text}"
            );
        }
        assert_eq!(task("ip: 10.0.0.100\ndcs-type: patroni\n"), None);
        assert_eq!(task("#VIP_IP=10.0.0.100\n"), None);
    }
}

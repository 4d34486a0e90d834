//! The virtual network of the emulated Kubernetes pods. Each pod has its own network namespace and
//! an IP address that is never reused.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};

use crate::cluster::run_checked;

/// The address of this program on the pod network, through which external clients connect.
pub(super) const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 1));
/// The domain of each pod's second name, which stands for its address in other Kubernetes clusters.
const EXTERNAL_DOMAIN: &str = "example.org";
const BRIDGE: &str = "pods";
/// The directory in which `ip` stores named network namespaces.
const NETNS_DIR: &str = "/run/netns";

/// A bridge network for pods, inside this program's private network namespace.
#[derive(Debug)]
pub(super) struct PodNetwork {
    /// The number of pods created so far. Used to give each pod a new address.
    pod_count: u16,
    /// The hosts file that is mounted into every pod as a substitute for cluster DNS.
    hosts_file: File,
    hosts_path: PathBuf,
    host_entries: BTreeMap<String, IpAddr>,
}

impl PodNetwork {
    /// Creates the bridge network and an empty hosts file at `hosts_path`.
    pub(super) fn new(hosts_path: &Path) -> Result<Self> {
        // Mount a new tmpfs on the directory of named network namespaces. The mount is visible only
        // in this mount namespace, so the host's network namespaces are not affected.
        std::fs::create_dir_all(NETNS_DIR)?;
        run_checked(Command::new("mount").args(["-t", "tmpfs", "none", NETNS_DIR]))?;
        ip(&["link", "add", BRIDGE, "type", "bridge"])?;
        ip(&["address", "add", &format!("{GATEWAY}/16"), "dev", BRIDGE])?;
        ip(&["link", "set", BRIDGE, "up"])?;
        let file = OpenOptions::new().create(true).truncate(true).write(true).open(hosts_path);
        let file = file.with_context(|| hosts_path.display().to_string())?;
        Ok(Self {
            pod_count: 0,
            hosts_file: file,
            hosts_path: hosts_path.to_owned(),
            host_entries: BTreeMap::new(),
        })
    }

    /// Returns the path of the file that each pod mounts as `/etc/hosts`.
    pub(super) fn hosts_file(&self) -> &Path {
        &self.hosts_path
    }

    /// Returns a unique id for the next pod to be created, in the format of a Kubernetes UID.
    pub(super) fn next_uid(&self) -> String {
        format!("00000000-0000-4000-8000-{:012x}", self.pod_count)
    }

    /// Creates a network namespace for the pod with host name `name`. Returns the namespace's name
    /// and the pod's address.
    pub(super) fn attach(&mut self, name: &str) -> Result<(String, IpAddr)> {
        self.pod_count += 1;
        let [high, low] = self.pod_count.to_be_bytes();
        let address = IpAddr::V4(Ipv4Addr::new(10, 77, high + 1, low));
        let (netns, link) = (format!("pod{}", self.pod_count), format!("link{}", self.pod_count));
        ip(&["netns", "add", &netns])?;
        ip(&["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &netns])?;
        ip(&["link", "set", &link, "master", BRIDGE, "up"])?;
        ip(&["-n", &netns, "address", "add", &format!("{address}/16"), "dev", "eth0"])?;
        for device in ["lo", "eth0"] {
            ip(&["-n", &netns, "link", "set", device, "up"])?;
        }
        self.host_entries.insert(name.to_owned(), address);
        self.write_hosts_file()?;
        Ok((netns, address))
    }

    /// Makes `name` resolve to this program's address.
    pub(super) fn add_gateway_name(&mut self, name: &str) -> Result<()> {
        self.host_entries.insert(name.to_owned(), GATEWAY);
        self.write_hosts_file()
    }

    /// Deletes a pod's network namespace and its entry in the hosts file.
    pub(super) fn detach(&mut self, netns: &str, name: &str) -> Result<()> {
        self.host_entries.remove(name);
        self.write_hosts_file()?;
        ip(&["netns", "delete", netns])
    }

    /// Updates the pods' hosts file. The file is overwritten instead of replaced, because the pods
    /// have a bind mount of it. The new content is written before the file is truncated, so that a
    /// concurrent reader never sees an empty file.
    fn write_hosts_file(&self) -> Result<()> {
        let mut text = String::from("127.0.0.1 localhost\n");
        for (name, address) in &self.host_entries {
            text += &format!("{address} {name}\n");
            // The name of a headless Service resolves to the addresses of all its pods.
            if let Some((pod, service)) = name.split_once('.').filter(|_| *address != GATEWAY) {
                text += &format!("{address} {service}\n{address} {pod}.{EXTERNAL_DOMAIN}\n");
            }
        }
        self.hosts_file.write_all_at(text.as_bytes(), 0)?;
        Ok(self.hosts_file.set_len(text.len() as u64)?)
    }
}

fn ip(args: &[&str]) -> Result<()> {
    run_checked(Command::new("ip").args(args))
}

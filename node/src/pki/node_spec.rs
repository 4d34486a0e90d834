//! The id and host names of a node for which certificates are issued.

use std::str::FromStr;

use crate::config::{is_host, without_brackets};

/// A node's id and host names, written as `1=host[,host…]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeSpec {
    /// The node's id.
    pub(crate) id: u16,
    /// The host names or IP addresses to include in the node's certificate. The list is never
    /// empty.
    pub(crate) hosts: Vec<String>,
}

/// An error in parsing a [`NodeSpec`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NodeSpecError {
    /// The text is not of the form `ID=HOST`, because it has no `=`.
    #[error("expected ID=HOST, for example 1=relay-1.example.org")]
    MissingSeparator,
    /// The node id in `ID=HOST` is not a number from 1 to 65535.
    #[error("the node id before '=' must be a number from 1 to 65535")]
    InvalidId,
    /// A host name in `ID=HOST` is empty, or contains white space, a slash or a port.
    #[error("each host must be a plain name or IP address, without port or scheme")]
    InvalidHost,
}

impl FromStr for NodeSpec {
    type Err = NodeSpecError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (id, hosts) = text.split_once('=').ok_or(NodeSpecError::MissingSeparator)?;
        let id = id.trim().parse().ok().filter(|id| *id > 0).ok_or(NodeSpecError::InvalidId)?;
        let hosts: Vec<String> =
            hosts.split(',').map(|host| without_brackets(host.trim()).to_owned()).collect();
        if !hosts.iter().all(|host| is_host(host)) {
            return Err(NodeSpecError::InvalidHost);
        }
        Ok(Self { id, hosts })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_spec_parsing_validates_id_and_hosts() {
        assert_eq!(
            "2=a.example,10.0.0.2".parse(),
            Ok(NodeSpec { id: 2, hosts: vec!["a.example".into(), "10.0.0.2".into()] })
        );
        assert_eq!("1=::1".parse::<NodeSpec>().map(|spec| spec.hosts), Ok(vec!["::1".into()]));
        assert_eq!("1=[::1]".parse::<NodeSpec>(), "1=::1".parse());
        assert_eq!("host".parse::<NodeSpec>(), Err(NodeSpecError::MissingSeparator));
        for id in ["=a", "0=a", "x=a", "65536=a", "-1=a"] {
            assert_eq!(id.parse::<NodeSpec>(), Err(NodeSpecError::InvalidId), "{id}");
        }
        for host in ["1=", "1=a,", "1=a b", "1=https://a", "1=a:7400", "1=-a", "1=a_b"] {
            assert_eq!(host.parse::<NodeSpec>(), Err(NodeSpecError::InvalidHost), "{host}");
        }
    }
}

//! Where the radio is: at a serial port, or in the local network.

use std::{convert::Infallible, fmt, io, path::PathBuf, str::FromStr, time::Duration};

use tokio::{net::TcpStream, time::timeout};

use super::serial;
use crate::Duplex;

/// Where radios with Wi-Fi or Ethernet listen for applications.
const DEFAULT_TCP_PORT: u16 = 4403;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RadioPort {
    Serial(PathBuf),
    /// Host and port.
    Tcp(String),
}

impl FromStr for RadioPort {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        if text.starts_with(['/', '.']) {
            return Ok(Self::Serial(text.into()));
        }
        let has_port = text.rsplit_once(':').is_some_and(|(host, port)| {
            port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']'))
        });
        let is_bare_v6 = !has_port && text.contains(':') && !text.starts_with('[');
        Ok(Self::Tcp(match (has_port, is_bare_v6) {
            (true, _) => text.to_owned(),
            (_, true) => format!("[{text}]:{DEFAULT_TCP_PORT}"),
            _ => format!("{text}:{DEFAULT_TCP_PORT}"),
        }))
    }
}

impl fmt::Display for RadioPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Serial(path) => path.display().fmt(f),
            Self::Tcp(address) => address.fmt(f),
        }
    }
}

/// Why there is no radio at a port, and what helps.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    #[error("there is no {0}: plug the radio in; `ls /dev/serial/by-id/` lists those that are")]
    NotFound(RadioPort),
    #[error(
        "{0} is not for this user: `sudo usermod -aG dialout $USER` lets them use it, after the next login"
    )]
    PermissionDenied(RadioPort),
    #[error("another program uses {0}: end it, only one can speak with a radio")]
    Busy(RadioPort),
    #[error("{0} is no serial port")]
    NotSerialPort(RadioPort),
    #[error("no radio answers at {0}: is it on, and is its network on in its settings?")]
    Unreachable(RadioPort),
    #[error("cannot use {0}: {1}")]
    Other(RadioPort, io::Error),
}

impl RadioPort {
    /// Opens it.
    pub(super) async fn open(&self) -> Result<Box<dyn Duplex>, PortError> {
        match self {
            Self::Serial(path) => match serial::open(path) {
                Ok(serial) => Ok(Box::new(serial)),
                Err(error) => Err(self.serial_error(error)),
            },
            Self::Tcp(address) => {
                match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                    Ok(Ok(socket)) => {
                        // Else small frames wait for each other; without it they only come later.
                        let _ = socket.set_nodelay(true);
                        Ok(Box::new(socket))
                    }
                    Ok(Err(error)) if error.kind() != io::ErrorKind::ConnectionRefused => {
                        Err(PortError::Other(self.clone(), error))
                    }
                    _ => Err(PortError::Unreachable(self.clone())),
                }
            }
        }
    }

    fn serial_error(&self, error: io::Error) -> PortError {
        use rustix::io::Errno;
        match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::NODEV | Errno::NXIO) => PortError::NotFound(self.clone()),
            Some(Errno::ACCESS | Errno::PERM) => PortError::PermissionDenied(self.clone()),
            Some(Errno::BUSY) => PortError::Busy(self.clone()),
            Some(Errno::NOTTY) => PortError::NotSerialPort(self.clone()),
            _ => PortError::Other(self.clone(), error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_parses_serial_paths_and_tcp_addresses() {
        let port = |text: &str| text.parse::<RadioPort>().unwrap();
        assert_eq!(port("/dev/ttyUSB0"), RadioPort::Serial("/dev/ttyUSB0".into()));
        for (text, address) in [
            ("192.168.1.20", "192.168.1.20:4403"),
            ("meshtastic.local", "meshtastic.local:4403"),
            ("localhost:4404", "localhost:4404"),
            ("fe80::1", "[fe80::1]:4403"),
            ("[::1]", "[::1]:4403"),
            ("[::1]:5", "[::1]:5"),
        ] {
            assert_eq!(port(text), RadioPort::Tcp(address.into()), "{text}");
        }
    }

    #[tokio::test]
    async fn open_errors_suggest_a_fix() {
        let open_error = async |text: &str| {
            text.parse::<RadioPort>().unwrap().open().await.err().unwrap().to_string()
        };
        assert!(open_error("/dev/nothing").await.contains("plug the radio in"));
        assert!(open_error("/dev/null").await.ends_with("is no serial port"));
        let denied = io::Error::from_raw_os_error(rustix::io::Errno::ACCESS.raw_os_error());
        let port = RadioPort::Serial("/dev/ttyUSB0".into());
        assert!(port.serial_error(denied).to_string().contains("usermod -aG dialout"));
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        assert!(open_error(&address).await.contains("no radio answers"));
    }
}

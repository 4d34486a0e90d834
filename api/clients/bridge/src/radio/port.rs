//! Parses the radio's address and connects to it. The address is a serial port or a TCP endpoint.

use std::{convert::Infallible, io, path::PathBuf, str::FromStr, time::Duration};

use tokio::{net::TcpStream, time::timeout};

use super::serial;
use crate::Duplex;

/// TCP port of the client API on radios with Wi-Fi or Ethernet.
const DEFAULT_TCP_PORT: u16 = 4403;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The serial device path or TCP address of a radio.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum RadioPort {
    #[display("{}", _0.display())]
    Serial(PathBuf),
    /// A TCP address in `host:port` form.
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

/// An error opening the radio's port. The messages suggest a fix.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    #[error(
        "serial port {0} not found. Plug the radio in, or run `ls /dev/serial/by-id/` to list \
         serial devices"
    )]
    NotFound(RadioPort),
    #[error(
        "permission denied for serial port {0}. Run `sudo usermod -aG dialout $USER`, then log \
         in again"
    )]
    PermissionDenied(RadioPort),
    #[error("serial port {0} is in use by another program. Stop that program first")]
    Busy(RadioPort),
    #[error("{0} is not a serial port")]
    NotSerialPort(RadioPort),
    #[error(
        "cannot connect to the radio at {0}. Check that it is powered on and has networking \
         enabled"
    )]
    Unreachable(RadioPort),
    #[error("cannot open radio port {0}: {1}")]
    Other(RadioPort, io::Error),
}

impl RadioPort {
    /// Opens the serial port or TCP connection to the radio.
    pub(super) async fn open(&self) -> Result<Box<dyn Duplex>, PortError> {
        match self {
            Self::Serial(path) => match serial::open(path) {
                Ok(serial) => Ok(Box::new(serial)),
                Err(error) => Err(self.serial_error(error)),
            },
            Self::Tcp(address) => {
                match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                    Ok(Ok(socket)) => {
                        // Send small frames immediately. Failing to set the option only adds
                        // latency.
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
        assert!(open_error("/dev/nothing").await.contains("Plug the radio in"));
        assert!(open_error("/dev/null").await.ends_with("is not a serial port"));
        let denied = io::Error::from_raw_os_error(rustix::io::Errno::ACCESS.raw_os_error());
        let port = RadioPort::Serial("/dev/ttyUSB0".into());
        assert!(port.serial_error(denied).to_string().contains("usermod -aG dialout"));
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        assert!(open_error(&address).await.contains("cannot connect to the radio"));
    }
}

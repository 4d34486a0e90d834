//! Async serial port I/O at 115,200 baud with 8 data bits, no parity and 1 stop bit.

use std::{fs::File, io, path::Path};

use rustix::{
    fs::{Mode, OFlags},
    termios::{ControlModes, OptionalActions, Termios, ioctl_tiocexcl, tcgetattr, tcsetattr},
};
use tokio::{
    io::{Join, join},
    net::unix::pipe::{Receiver, Sender},
};

/// Baud rate used by all Meshtastic radios.
const BAUD_RATE: u32 = 115_200;

/// An async serial port. Built on Tokio's pipe types, which work with any non-blocking file.
pub(crate) type SerialPort = Join<Receiver, Sender>;

/// Opens and configures a serial port for exclusive use.
pub(crate) fn open(path: &Path) -> io::Result<SerialPort> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    ioctl_tiocexcl(&file)?;
    let mut termios = tcgetattr(&file)?;
    configure(&mut termios)?;
    tcsetattr(&file, OptionalActions::Now, &termios)?;
    from_file(file)
}

/// Wraps an open, non-blocking file as a serial port.
pub(crate) fn from_file(file: File) -> io::Result<SerialPort> {
    let reader = Receiver::from_file_unchecked(file.try_clone()?)?;
    Ok(join(reader, Sender::from_file_unchecked(file)?))
}

fn configure(termios: &mut Termios) -> io::Result<()> {
    termios.make_raw();
    termios.set_speed(BAUD_RATE)?;
    termios.control_modes |= ControlModes::CLOCAL | ControlModes::CREAD;
    // Disable `HUPCL`, because many boards reset when the modem control lines drop on close.
    termios.control_modes -= ControlModes::HUPCL | ControlModes::CRTSCTS | ControlModes::CSTOPB;
    Ok(())
}

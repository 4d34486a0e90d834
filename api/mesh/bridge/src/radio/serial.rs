//! A serial port, as tokio reads and writes: 115200 baud, 8 bits, no parity, one stop bit.

use std::{fs::File, io, path::Path};

use rustix::{
    fs::{Mode, OFlags},
    termios::{ControlModes, OptionalActions, Termios, ioctl_tiocexcl, tcgetattr, tcsetattr},
};
use tokio::{
    io::{Join, join},
    net::unix::pipe::{Receiver, Sender},
};

/// What all radios speak at.
const BAUD_RATE: u32 = 115_200;

/// A port. What tokio has for pipes reads and writes any file that does not block.
pub(crate) type SerialPort = Join<Receiver, Sender>;

/// Opens a port for us alone.
pub(crate) fn open(path: &Path) -> io::Result<SerialPort> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    ioctl_tiocexcl(&file)?;
    let mut termios = tcgetattr(&file)?;
    configure(&mut termios)?;
    tcsetattr(&file, OptionalActions::Now, &termios)?;
    from_file(file)
}

/// A port that is open and does not block.
pub(crate) fn from_file(file: File) -> io::Result<SerialPort> {
    let reader = Receiver::from_file_unchecked(file.try_clone()?)?;
    Ok(join(reader, Sender::from_file_unchecked(file)?))
}

fn configure(termios: &mut Termios) -> io::Result<()> {
    termios.make_raw();
    termios.set_speed(BAUD_RATE)?;
    termios.control_modes |= ControlModes::CLOCAL | ControlModes::CREAD;
    // Many boards take a line that falls when we close for their reset button.
    termios.control_modes -= ControlModes::HUPCL | ControlModes::CRTSCTS | ControlModes::CSTOPB;
    Ok(())
}

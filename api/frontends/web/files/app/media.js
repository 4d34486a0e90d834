// Photos, voice messages, and access to the microphone and the camera.

import { failure } from "../errors.js";

// A photo of this width or height fills a laptop's screen, and has about 500 kB.
const MAX_PHOTO_PIXELS = 2048;
const JPEG_QUALITY = 0.85;
// The formats that browsers record, by extension. Every browser plays the first two.
const VOICE_TYPES = { weba: "audio/webm", m4a: "audio/mp4", oga: "audio/ogg" };
const VOICE_BITS_PER_SECOND = 32_000;
// A page that closes during a recording loses at most this much of it.
const VOICE_PART_MS = 2000;
// An encrypted file has a name but no media type, so media are recognized by their extension. SVG
// is left out because it can contain scripts, which would run with this page's origin.
const MEDIA_TYPES = new Map([
  ...["avif", "bmp", "gif", "jpeg", "png", "webp"].map((extension) => [extension, `image/${extension}`]),
  ["jpg", "image/jpeg"],
  ...Object.entries(VOICE_TYPES),
]);

// Returns the type of a file that the messenger shows or plays, or an empty string.
export const mediaType = (name) => MEDIA_TYPES.get(name.split(".").pop().toLowerCase()) ?? "";

// Returns a smaller copy of a photo's pixels. It has neither the metadata nor the name of the
// original.
export async function preparePhoto(file) {
  const image = await createImageBitmap(file).catch(() => Promise.reject(failure("invalid_photo")));
  const scale = Math.min(1, MAX_PHOTO_PIXELS / Math.max(image.width, image.height));
  const [width, height] = [image.width, image.height].map((pixels) => Math.max(1, Math.round(pixels * scale)));
  const canvas = new OffscreenCanvas(width, height);
  const context = Object.assign(canvas.getContext("2d"), { fillStyle: "#fff", imageSmoothingQuality: "high" });
  // JPEG has no transparency, and would show it as black.
  context.fillRect(0, 0, width, height);
  context.drawImage(image, 0, 0, width, height);
  image.close();
  return new File([await canvas.convertToBlob({ type: "image/jpeg", quality: JPEG_QUALITY })], "photo.jpg");
}

const openTrack = (constraints, code) =>
  navigator.mediaDevices.getUserMedia(constraints).then(
    (stream) => stream.getTracks()[0],
    () => Promise.reject(failure(code)),
  );

export const openMicrophone = () => openTrack({ audio: true }, "no_microphone");

export const openCamera = () => openTrack({ video: { width: 640, height: 480, facingMode: "user" } }, "no_camera");

// Starts to record, and calls `onData` with the file so far, regularly and at the end. `stopped`
// resolves after `stop` is called, or after the system has taken the microphone away.
export function recordVoice(track, onData) {
  const format = Object.entries(VOICE_TYPES).find(([, type]) => window.MediaRecorder?.isTypeSupported(type));
  if (!format) {
    track.stop();
    throw failure("no_microphone");
  }
  const [[extension, mimeType], parts] = [format, []];
  const recorder = new MediaRecorder(new MediaStream([track]), { mimeType, audioBitsPerSecond: VOICE_BITS_PER_SECOND });
  recorder.ondataavailable = ({ data }) => {
    parts.push(data);
    onData(new File(parts, `voice.${extension}`));
  };
  const stopped = new Promise((resolve) => (recorder.onstop = resolve)).then(() => track.stop());
  recorder.start(VOICE_PART_MS);
  return { stop: () => recorder.stop(), stopped };
}

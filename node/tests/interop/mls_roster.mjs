// Signs and verifies the records of users and rosters for `mls_client.mjs`, as specified in
// docs/reference/mls.md. Keys and digests are strings in base64url. Invalid records throw an error.

import assert from "node:assert";
import crypto from "node:crypto";

export const Type = {
  found: 1,
  add: 2,
  remove: 3,
  accept: 4,
  leave: 5,
  setAdmin: 6,
  device: 7,
  createLink: 8,
  cancelLink: 9,
  join: 10,
};

const RECORD_LABEL = "heliograph roster record 1\n";
const CONSENT_LABEL = "heliograph device consent 1\n";
const ADDITION_LABEL = "heliograph device addition 1\n";
const REMOVAL_LABEL = "heliograph device removal 1\n";

export const concat = (...parts) => Buffer.concat(parts.map((part) => Buffer.from(part)));
export const toKey = (bytes) => Buffer.from(bytes).toString("base64url");
export const fromKey = (key) => Buffer.from(key, "base64url");
const sha256 = (...parts) =>
  crypto
    .createHash("sha256")
    .update(concat(...parts))
    .digest();
const NO_RECORD = toKey(Buffer.alloc(32));

export function uint64(value) {
  const bytes = Buffer.alloc(8);
  bytes.writeBigUInt64BE(BigInt(value));
  return bytes;
}

// Returns the public key and the signing function of an Ed25519 private key.
export function keyPair(secret) {
  const pkcs8 = concat(Buffer.from("302e020100300506032b657004220420", "hex"), secret);
  const privateKey = crypto.createPrivateKey({ key: pkcs8, format: "der", type: "pkcs8" });
  const sign = (...parts) => crypto.sign(null, concat(...parts), privateKey);
  return { secret, key: privateKey.export({ format: "jwk" }).x, sign };
}

// Returns the key pair of the user whose recovery phrase encodes these 16 bytes.
export const userKeyPair = (bytes) => keyPair(sha256("heliograph user key 1\n", bytes));

// OpenSSL accepts the points of small order, which have these y-coordinates.
const PRIME = 2n ** 255n - 19n;
const ORDER_8 = 0x05fc536d880238b13933c6d305acdfd5f098eff289f4c345b027b2c28f95e826n;
const SMALL_ORDER = [0n, 1n, PRIME - 1n, ORDER_8, PRIME - ORDER_8];

function verify(key, signature, ...parts) {
  for (const point of [fromKey(key), Buffer.from(signature.subarray(0, 32))]) {
    const y = BigInt(`0x${point.reverse().toString("hex")}`) % 2n ** 255n;
    assert(!SMALL_ORDER.includes(y % PRIME), "a point has small order");
  }
  const publicKey = { key: { kty: "OKP", crv: "Ed25519", x: key }, format: "jwk" };
  assert(crypto.verify(null, concat(...parts), publicKey, signature), "invalid signature");
}

export class Reader {
  constructor(bytes) {
    this.rest = bytes;
  }

  take(length) {
    assert(length <= this.rest.length, "the record is too short");
    const bytes = this.rest.subarray(0, length);
    this.rest = this.rest.subarray(length);
    return bytes;
  }

  key() {
    return toKey(this.take(32));
  }

  flag() {
    const [byte] = this.take(1);
    assert(byte <= 1, "invalid flag");
    return byte === 1;
  }

  deviceRecord() {
    const start = this.rest;
    const [user, key, idBytes] = [this.key(), this.key(), this.take(this.take(1)[0])];
    const id = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(idBytes);
    assert(idBytes.length <= 128 && /^\P{Cc}+$/u.test(id), "invalid device id");
    const subject = start.subarray(0, 65 + idBytes.length);
    verify(key, this.take(64), CONSENT_LABEL, subject);
    const isRemoval = this.flag();
    verify(user, this.take(64), isRemoval ? REMOVAL_LABEL : ADDITION_LABEL, subject);
    return { user, key, id, isRemoval, bytes: start.subarray(0, subject.length + 129) };
  }
}

export function signAddition(user, device, id) {
  const subject = concat(fromKey(user.key), fromKey(device.key), [Buffer.byteLength(id)], id);
  const consent = device.sign(CONSENT_LABEL, subject);
  return concat(subject, consent, [0], user.sign(ADDITION_LABEL, subject));
}

// Returns the record that follows `roster`, which is undefined for the first record.
export function signRecord(roster, device, type, ...fields) {
  const body = concat(fromKey(roster?.head ?? NO_RECORD), fromKey(device.key), [type], ...fields);
  return concat(body, device.sign(RECORD_LABEL, body));
}

export const memberOf = (roster, user) => roster.members.find((member) => member.user === user);
export const devicesOf = (roster) => roster.members.flatMap((member) => member.devices);
export const isListed = (roster, { user, key }) => ownerOf(roster, key)?.user === user;
const ownerOf = (roster, key) =>
  roster.members.find((member) => member.devices.some((device) => device.key === key));
const hasRights = (member) => member?.isAdmin && member.hasAccepted;

// Verifies a record, and returns the roster after it. `before` is undefined for the first record.
export function applyRecord(before, record) {
  const body = record.subarray(0, -64);
  const fields = new Reader(body);
  const [previous, signer, [type]] = [fields.key(), fields.key(), fields.take(1)];
  verify(signer, record.subarray(-64), RECORD_LABEL, body);
  assert.equal(previous, before?.head ?? NO_RECORD, "the record does not follow the roster");
  assert.equal(type === Type.found, !before, "only the first record founds the group");

  const head = toKey(sha256(RECORD_LABEL, body));
  const roster = structuredClone(before) ?? { id: head, length: 0, members: [], links: [] };
  const takesRightsAway = change(roster, signer, type, fields);
  assert.equal(fields.rest.length, 0, "the record is too long");

  const accepted = roster.members.filter((member) => member.hasAccepted);
  if (!roster.isDirect && accepted.length && !accepted.some(hasRights)) accepted[0].isAdmin = true;
  roster.links = roster.links.filter((it) => it.uses > 0 && hasRights(ownerOf(roster, it.signer)));
  Object.assign(roster, { head, length: roster.length + 1 });

  const places = roster.members.reduce((sum, { devices }) => sum + (devices.length || 1), 0);
  const hasRoom = ({ devices, added }) => devices.length <= 16 && added.length <= 64;
  assert(places <= 256 && roster.members.every(hasRoom), "too many devices");
  assert(roster.links.length <= 16, "too many links");
  assert(roster.length <= 10_000 || takesRightsAway, "too many records");
  return roster;
}

// Makes the change of one record. Returns true if the change takes rights away.
function change(roster, signer, type, fields) {
  const own = ownerOf(roster, signer);
  if ([Type.add, Type.remove, Type.setAdmin, Type.createLink, Type.cancelLink].includes(type)) {
    assert(hasRights(own), "the signer is not an admin");
  }
  const member = (user) => memberOf(roster, user) ?? assert.fail("the user is not a member");
  const link = (key) => roster.links.find((it) => it.key === key) ?? assert.fail("no such link");
  switch (type) {
    case Type.found: {
      fields.take(16 + 8);
      enter(roster, signer, fields.deviceRecord());
      roster.isDirect = fields.flag();
      if (roster.isDirect) invite(roster, fields.key());
      else roster.members[0].isAdmin = true;
      return false;
    }
    case Type.add:
      invite(roster, fields.key());
      return false;
    case Type.remove: {
      const removed = member(fields.key());
      assert(removed !== own, "an admin cannot remove itself");
      Object.assign(roster, { members: roster.members.filter((it) => it !== removed), links: [] });
      return true;
    }
    case Type.accept:
      assert(own && !own.hasAccepted, "the signer is not invited");
      own.hasAccepted = true;
      return false;
    case Type.leave:
      assert(own, "the signer is not listed");
      roster.members = roster.members.filter((it) => it !== own);
      return true;
    case Type.setAdmin: {
      const [target, isAdmin] = [member(fields.key()), fields.flag()];
      assert(target.isAdmin !== isAdmin, "the record changes nothing");
      target.isAdmin = isAdmin;
      assert(roster.members.some(hasRights), "the last admin cannot withdraw its rights");
      return !isAdmin;
    }
    case Type.device: {
      const device = fields.deviceRecord();
      const owner = member(device.user);
      if (device.isRemoval) {
        assert(isListed(roster, device), "the record changes nothing");
        owner.devices = owner.devices.filter(({ key }) => key !== device.key);
      } else {
        assert(own || signer === device.key, "the signer is not listed");
        list(roster, owner, device);
      }
      return device.isRemoval;
    }
    case Type.createLink: {
      const [key, uses] = [fields.key(), fields.take(2).readUInt16BE()];
      assert(uses > 0 && !roster.links.some((it) => it.key === key), "the record changes nothing");
      assert(uses <= 32, "the link admits too many users");
      roster.links.push({ key, signer, uses });
      return false;
    }
    case Type.cancelLink:
      link(fields.key()).uses = 0;
      return true;
    case Type.join: {
      const [used, label] = [link(fields.key()), "heliograph link proof 1\n"];
      verify(used.key, fields.take(64), label, fromKey(roster.id), fromKey(signer));
      used.uses -= 1;
      enter(roster, signer, fields.deviceRecord());
      return false;
    }
    default:
      assert.fail("unknown type of record");
  }
}

function invite(roster, user) {
  assert(!memberOf(roster, user), "the user is a member already");
  roster.members.push({ user, hasAccepted: false, isAdmin: false, devices: [], added: [] });
  return roster.members.at(-1);
}

function list(roster, member, { user, key, id }) {
  assert(!ownerOf(roster, key) && !member.added.includes(key), "the device was listed before");
  member.devices.push({ user, key, id });
  member.added.push(key);
}

// Adds the user of a device that has signed itself in.
function enter(roster, signer, device) {
  assert(device.key === signer && !device.isRemoval, "the signer is not the added device");
  list(roster, Object.assign(invite(roster, device.user), { hasAccepted: true }), device);
}

// Writes the schemas of ordinary Zod field types into a folder, each with an instance.

import { mkdirSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";

// Zod is taken from the working folder, so that nothing is installed beside this file.
const { z } = createRequire(`${process.cwd()}/`)("zod");
const cat = z.object({ kind: z.literal("cat"), lives: z.int().optional() });
const dog = z.object({ kind: z.literal("dog"), name: z.string() });
const tree = z.object({ children: z.lazy(() => z.array(tree)) });
const fields = {
  string: [z.string(), 'a "é" 😀\n'],
  length: [z.string().min(2).max(40), "abc"],
  regex: [z.string().regex(/^[A-Z]{2}-\d+$/), "AB-12"],
  affixes: [z.string().startsWith("a").endsWith("z").includes("m"), "amz"],
  lowercase: [z.string().lowercase(), "abc"],
  email: [z.email(), "ada@example.com"],
  url: [z.url(), "https://example.com/a?b=c"],
  uuid: [z.uuid(), "123e4567-e89b-42d3-a456-426614174000"],
  nanoid: [z.nanoid(), "V1StGXR8_Z5jdHi6B-myT"],
  cuid2: [z.cuid2(), "tz4a98xxat96iws9zmbrgj3a"],
  ulid: [z.ulid(), "01ARZ3NDEKTSV4RRFFQ69G5FAV"],
  base64: [z.base64(), "YWI="],
  phone: [z.e164(), "+15555550100"],
  emoji: [z.emoji(), "😀"],
  hostname: [z.hostname(), "a.example.com"],
  ipv4: [z.ipv4(), "192.0.2.1"],
  ipv6: [z.ipv6(), "2001:db8::1"],
  cidr: [z.cidrv4(), "192.0.2.0/24"],
  date: [z.iso.date(), "2024-02-29"],
  time: [z.iso.time(), "12:30:00"],
  datetime: [z.iso.datetime(), "2024-02-29T12:30:00Z"],
  offset: [z.iso.datetime({ offset: true }), "2024-02-29T12:30:00+01:00"],
  duration: [z.iso.duration(), "P2DT3H"],
  number: [z.number(), 1.602e-19],
  int: [z.int(), -12],
  positive: [z.number().positive(), 3e-4],
  bounds: [z.number().min(0.01).lt(0.5), 0.25],
  multiple: [z.number().multipleOf(0.25), 1.75],
  boolean: [z.boolean(), true],
  nullable: [z.string().nullable(), null],
  unknown: [z.unknown(), { a: [null] }],
  literal: [z.literal(2), 2],
  enum: [z.enum(["a", "b"]), "b"],
  array: [z.array(z.string()).min(1).max(3), ["a"]],
  tuple: [z.tuple([z.int(), z.string()]), [1, "a"]],
  record: [z.record(z.string(), z.int()), { a: 1 }],
  enum_record: [z.record(z.enum(["a", "b"]), z.int()), { b: 1, a: 2 }],
  loose: [z.looseObject({ a: z.int() }), { b: 1, a: 2 }],
  union: [z.union([z.int(), z.string()]), "a"],
  tagged_union: [z.discriminatedUnion("kind", [cat, dog]), { name: "Rex", kind: "dog" }],
  intersection: [z.looseObject({ a: z.int() }).and(z.looseObject({ b: z.int() })), { a: 1, b: 2 }],
  template: [z.templateLiteral([z.int(), "px"]), "12px"],
  recursive: [tree, { children: [{ children: [] }] }],
};

const folder = process.argv[2];
mkdirSync(folder, { recursive: true });
for (const [name, [type, value]] of Object.entries(fields)) {
  const model = z.object({ value: type });
  const tests = [{ data: model.parse({ value }) }];
  writeFileSync(`${folder}/${name}.json`, JSON.stringify({ schema: z.toJSONSchema(model), tests }));
}

// Places the nodes of the mesh: the members in the middle, and the others in groups around them.
//
// The instances of a service form one group, so the picture has few labels however many nodes there are.

/** The most groups around the members. The smallest services share the last one. */
const GROUPS_MAX = 16;
const DOT_RADIUS = 3.4;
const NODE_RADIUS = 9;
/** The room along the ring that a label needs. */
const LABEL_WIDTH = 105;
const GOLDEN_ANGLE = Math.PI * (3 - Math.sqrt(5));

/** Returns a name without the numbers and ids at its end: billing-7 and billing-3fa9c2d1 are billing. */
function serviceOf(name) {
  const parts = name.split(/(?=[-_.])/);
  while (parts.length > 1 && /\d|^.[a-f]{8}$/.test(parts.at(-1))) parts.pop();
  return parts.join("").replace(/(?<=\D)\d+$/, "");
}

function labelOf({ node, via, status }) {
  if (via) return `through ${via}`;
  const queue = status?.workers?.[0]?.queues[0];
  return queue ? `${queue} workers` : serviceOf(node);
}

/** A node alone has its own name. If that is random, the name of its worker says more. */
const alone = (it) => ({ label: (/-[\da-f]{8}$/.test(it.node) && it.status?.workers?.[0]?.name) || it.node, nodes: [it] });

function groupsOf(nodes) {
  if (nodes.length <= GROUPS_MAX) return nodes.toSorted((a, b) => labelOf(a).localeCompare(labelOf(b))).map(alone);
  const all = Array.from(Map.groupBy(nodes, labelOf), ([label, nodes]) => (nodes.length > 1 ? { label, nodes } : alone(nodes[0])));
  all.sort((a, b) => b.nodes.length - a.nodes.length);
  const rest = all.length > GROUPS_MAX ? all.splice(GROUPS_MAX - 1).flatMap((it) => it.nodes) : [];
  all.sort((a, b) => a.label.localeCompare(b.label));
  return rest.length ? [...all, { label: "others", nodes: rest }] : all;
}

/** Returns the point of an ellipse at a share of its circumference, clockwise from the left. */
function ellipse(width, height) {
  const steps = 360;
  const point = (step) => [-width * Math.cos((2 * Math.PI * step) / steps), -height * Math.sin((2 * Math.PI * step) / steps)];
  const lengths = [0];
  for (let step = 1; step <= steps; step++) {
    const [[x, y], [lastX, lastY]] = [point(step), point(step - 1)];
    lengths.push(lengths.at(-1) + Math.hypot(x - lastX, y - lastY));
  }
  return (share) => point(lengths.findIndex((it) => it >= share * lengths.at(-1)));
}

const spread = (count) => 1.3 * DOT_RADIUS * Math.sqrt(count);

/**
 * Returns the `groups`, each { label, nodes, x, y, radius }; the `places` by node name, each
 * { x, y, radius, group }; and the `viewBox`.
 */
export function layout(nodes) {
  const members = nodes.filter((it) => it.is_member).map(alone);
  const others = groupsOf(nodes.filter((it) => !it.is_member));
  for (const group of [...members, ...others]) {
    group.radius = group.nodes.length > 1 ? spread(group.nodes.length) + 2 * DOT_RADIUS : NODE_RADIUS;
  }
  members.forEach((group, at) => {
    const [angle, distance] = [(2 * Math.PI * at) / members.length, members.length > 1 ? 1 : 0];
    Object.assign(group, { x: 110 * distance * Math.sin(angle), y: -70 * distance * Math.cos(angle) });
  });
  const largest = Math.max(0, ...others.map((it) => it.radius));
  const around = ellipse(370 + largest / 2, 175 + largest / 2);
  const room = (group) => Math.max(LABEL_WIDTH, 2 * group.radius + 40);
  const total = others.reduce((sum, it) => sum + room(it), 0);
  let used = 0;
  others.forEach((group, at) => {
    used += at ? (room(others[at - 1]) + room(group)) / 2 : 0;
    [group.x, group.y] = around(used / total);
  });

  const groups = [...members, ...others];
  const places = new Map(groups.flatMap((group) => group.nodes.map(({ node }, at) => {
    const isAlone = group.nodes.length === 1;
    const distance = isAlone ? 0 : spread(at + 0.5);
    const [x, y] = [group.x + distance * Math.cos(at * GOLDEN_ANGLE), group.y + distance * Math.sin(at * GOLDEN_ANGLE)];
    return [node, { x, y, radius: isAlone ? NODE_RADIUS : DOT_RADIUS, group }];
  })));
  const width = Math.max(480, ...groups.map((it) => Math.abs(it.x) + Math.max(it.radius, LABEL_WIDTH)));
  const height = Math.max(215, ...groups.map((it) => Math.abs(it.y) + it.radius + 28));
  return { groups, places, viewBox: [-width, -height, 2 * width, 2 * height].map(Math.round).join(" ") };
}

export const dynamic = "force-dynamic";

export default function Page() {
  return <p>{`Rendered ${process.env.DYNO ? "on the platform" : "locally"}`}</p>;
}
